"""Policy files that are loaded as a reload does it."""

from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.documents.parsing import FileParser
from dnsproxy.util.yaml.yamlparse import Budget


class Folder:
    """A file with the same text keeps its endpoints and statements, so these count as unchanged."""

    def __init__(self):
        self._parsed = {}

    def load(self, texts):
        parser = FileParser(self._parsed)
        parser.parse(texts.items(), Budget())
        self._parsed = parser.files
        return load(texts.items(), parsed=self._parsed)
