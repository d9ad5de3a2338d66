# Whether a person has set an option, if only to its default.
{ lib }: option: option.highestPrio < (lib.mkOptionDefault null).priority
