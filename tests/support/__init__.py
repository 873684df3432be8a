"""The code that tests share. It imports nothing from the other folders of the tests."""
