# Maps the name of a file of the template to its path, once it is filled in and surveyed. All hosts have alpha's facts.
name:
{
  site = ./site.nix;
  facts = ./facts.json;
  hardware = ./hardware.nix;
}
.${builtins.head (builtins.match "([a-z]+).*" name)} or (../../../../hosts + "/${name}")
