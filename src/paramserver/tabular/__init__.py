"""Tables: their readers and encoding, the built-in models with their recipes, and the estimators."""
