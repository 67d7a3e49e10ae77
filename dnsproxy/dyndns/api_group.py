"""The API group of a Domain. It is apart from the models, which a daemon without DynDNS does not load."""

from typing import Final

GROUP: Final = "dyndns.contrib.strato.com"
VERSION: Final = "v1alpha1"
