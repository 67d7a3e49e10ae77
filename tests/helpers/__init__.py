"""What the tests share. CONTRIBUTING.md tells which helper suits which test."""
