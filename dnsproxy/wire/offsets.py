"""Where the fields of a DNS message are (RFC 1035 section 4.1), for code that cannot afford a function call.

The question follows the header. `end` is the offset behind it, as `message.read_query` returns it.
"""

from typing import Final

ID: Final = slice(0, 2)
AFTER_ID: Final = slice(2, None)
FLAGS_AND_COUNTS: Final = slice(2, 12)
ID_SIZE: Final = 2
HEADER_SIZE: Final = 12  # The name of the question starts here.

ID_LOW_BYTE: Final = 1
FLAGS_BYTE: Final = 2  # It has the bits QR, AA, TC and RD.
RCODE_BYTE: Final = 3
RCODE_MASK: Final = 0x0F
QUESTION_COUNT_LOW_BYTE: Final = 5
ANSWER_COUNT_HIGH_BYTE: Final = 6
ADDITIONAL_COUNT_LOW_BYTE: Final = 11

# These are subtracted from `end`.
TYPE_AND_CLASS_SIZE: Final = 4
TYPE_LOW_BYTE_FROM_END: Final = 3
