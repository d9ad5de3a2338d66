# A path as a list in a unit takes it: quoted, and without specifiers.
{ lib }: path: lib.replaceStrings [ "%" ] [ "%%" ] (builtins.toJSON path)
