# Whether the user has set an option, even to its default.
{ lib }: option: option.highestPrio < (lib.mkOptionDefault null).priority
