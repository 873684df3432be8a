"""`paramserver work --processes N`: one worker whose model runs in N processes that share θ and their gradients."""
