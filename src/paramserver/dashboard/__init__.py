"""The live page. `poller` reads the server, `diagnosis` and the panels decide what to say, and Bokeh shows it."""
