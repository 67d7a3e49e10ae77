"""Random and huge policies, and independent models of what they mean."""
