# Quotes a path and escapes specifiers, for use in a list setting of a unit.
{ lib }: path: lib.replaceStrings [ "%" ] [ "%%" ] (builtins.toJSON path)
