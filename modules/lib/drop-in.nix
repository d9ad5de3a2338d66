# The base of a drop-in for one instance of a VM's template. It adds to the template, and must replace nothing in it.
{
  overrideStrategy = "asDropin";
  # NixOS would add its default PATH, which replaces the template's.
  enableDefaultPath = false;
  restartIfChanged = false;
  stopIfChanged = false;
}
