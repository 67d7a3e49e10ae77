"""Reading the guides, for the tests that follow them."""
