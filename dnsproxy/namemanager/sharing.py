"""Whether this instance of the daemon has the sets to itself, or one instance is taking over from another."""

from __future__ import annotations

from enum import Enum, auto


class Tenure(Enum):
    """What the manager may do with the kernel's sets and chains.

    | state       | collects                                  | learns the elements it reads | writes chains |
    |-------------|-------------------------------------------|------------------------------|---------------|
    | ALONE       | yes                                       | only at its start            | yes           |
    | SHARING     | no; it deletes only what the rules forbid | yes                          | yes           |
    | HANDED_OVER | no                                        | no job runs                  | no            |
    | NEWLY_ALONE | yes                                       | yes, until its next repair   | yes           |

    The new instance begins with SHARING, and is NEWLY_ALONE when the old one has ended. The old instance goes
    from ALONE through SHARING to HANDED_OVER. If the new one fails, it returns through SHARING.
    """

    ALONE = auto()
    SHARING = auto()
    HANDED_OVER = auto()
    NEWLY_ALONE = auto()


class Sharing:
    """The tenure of this instance, and all changes of it."""

    def __init__(self) -> None:
        self._tenure = Tenure.ALONE

    @property
    def collects(self) -> bool:
        """Whether an element may go when its lease ends. Another instance's clients could rely on it."""
        return self._tenure in (Tenure.ALONE, Tenure.NEWLY_ALONE)

    @property
    def adopts(self) -> bool:
        """Whether another instance may have filled our sets, so that a read has to learn their addresses."""
        return self._tenure is not Tenure.ALONE

    @property
    def is_handed_over(self) -> bool:
        """Whether another instance keeps the chains."""
        return self._tenure is Tenure.HANDED_OVER

    def begin(self) -> None:
        """Note that another instance uses the sets too."""
        self._tenure = Tenure.SHARING

    def hand_over(self) -> None:
        """Leave the chains to the other instance."""
        self._tenure = Tenure.HANDED_OVER

    def take_back(self) -> None:
        """Keep the chains again, if they were handed over. The other instance may have failed before that."""
        if self._tenure is Tenure.HANDED_OVER:
            self._tenure = Tenure.SHARING

    def end(self) -> None:
        """Note that the other instance has gone. That changes nothing if a third one has taken over since."""
        if self._tenure is Tenure.SHARING:
            self._tenure = Tenure.NEWLY_ALONE

    def note_repair(self) -> None:
        """Note that all sets were read, so that nothing is left to learn of an instance that has gone."""
        if self._tenure is Tenure.NEWLY_ALONE:
            self._tenure = Tenure.ALONE
