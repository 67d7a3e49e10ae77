import pytest
from helpers.router.embedded_router import embedded_router


@pytest.fixture
def router():
    with embedded_router() as router:
        yield router
