# Adds what a unit needs to build or join the view of a VM; see agent/host/src/confinement.rs. A runner's programs start
# without capabilities.
serviceConfig:
serviceConfig
// {
  CapabilityBoundingSet = serviceConfig.CapabilityBoundingSet or [ ] ++ [
    "CAP_SYS_ADMIN"
    "CAP_SYS_CHROOT"
  ];
  RestrictNamespaces = "mnt";
  SystemCallFilter = serviceConfig.SystemCallFilter ++ [
    "@mount capset landlock_add_rule landlock_create_ruleset landlock_restrict_self"
  ];
}
