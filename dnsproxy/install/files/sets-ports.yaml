sets:
  # An entry with ports fills the twins of these sets, whose names end with _ports. Your rules have to read them.
  with_ports: $sets
