# The option type of a USB device's vendor and product.
{ lib }:
lib.types.strMatching "[0-9A-Fa-f]{4}:[0-9A-Fa-f]{4}"
// {
  description = "USB id of the form 10c4:ea60";
}
