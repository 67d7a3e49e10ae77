"""Divides the variants of a costly test between `make test` and `make test-exhaustive`."""

import pytest


def exhaustive_after(count, variants):
    """Return the values of one parameter, of which all but the first `count` are marked as exhaustive."""
    variants = list(variants)
    others = [pytest.param(variant, marks=pytest.mark.exhaustive) for variant in variants[count:]]
    return variants[:count] + others
