"""Where the fields of a DNS message are (RFC 1035 section 4.1), for code that cannot afford a function call.

The question follows the header. `end` is the offset behind it, as `message.read_query` returns it.
"""

from typing import Final

ID: Final = slice(0, 2)
AFTER_ID: Final = slice(2, None)
FLAGS_AND_COUNTS: Final = slice(2, 12)
FLAGS: Final = slice(2, 4)
COUNTS: Final = slice(4, 12)
COUNTS_BEFORE_ADDITIONAL: Final = slice(4, 10)
QUESTION_COUNT: Final = slice(4, 6)
ANSWER_COUNT: Final = slice(6, 8)
AUTHORITY_COUNT: Final = slice(8, 10)
ADDITIONAL_COUNT: Final = slice(10, 12)
RECORD_COUNTS: Final = slice(6, 12)  # of the answer, authority and additional sections
RECORD_COUNT_STARTS: Final = (6, 8, 10)
ID_SIZE: Final = 2
HEADER_SIZE: Final = 12  # The name of the question starts here.

ID_LOW_BYTE: Final = 1
FLAGS_BYTE: Final = 2  # It has the bits QR, AA, TC and RD.
RCODE_BYTE: Final = 3
RCODE_MASK: Final = 0x0F
QUESTION_COUNT_LOW_BYTE: Final = 5
ANSWER_COUNT_HIGH_BYTE: Final = 6
ANSWER_COUNT_LOW_BYTE: Final = 7
ADDITIONAL_COUNT_HIGH_BYTE: Final = 10
ADDITIONAL_COUNT_LOW_BYTE: Final = 11

# These are subtracted from `end`.
TYPE_AND_CLASS_SIZE: Final = 4
TYPE_LOW_BYTE_FROM_END: Final = 3
CLASS_SIZE: Final = 2
ROOT_TO_END: Final = 5  # the zero octet that ends the name, the type and the class

# These are added to the start of an OPT record (RFC 6891 section 6.1.2), which is `end` in an unsigned query.
OPT_UDP_SIZE, OPT_RCODE, OPT_VERSION, OPT_LENGTH, OPT_OPTIONS = 3, 5, 6, 9, 11
