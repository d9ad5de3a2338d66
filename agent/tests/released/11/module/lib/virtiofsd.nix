# The virtiofsd command of a share, as a line for a shell: microvm.nix lets the shell fill in the number of CPUs.
# The caller adds the socket and the sandbox.
{ lib }:
microvm: share:
lib.concatStringsSep " " (
  [
    (lib.getExe microvm.virtiofsd.package)
    "--shared-dir=${lib.escapeShellArg share.source}"
    "--thread-pool-size=${toString microvm.virtiofsd.threadPoolSize}"
    "--cache=${share.cache}"
  ]
  ++ lib.optionals share.posixAcl [
    "--posix-acl"
    "--xattr"
  ]
  ++ lib.optional (
    microvm.virtiofsd.inodeFileHandles != null
  ) "--inode-file-handles=${microvm.virtiofsd.inodeFileHandles}"
  ++ lib.optional (microvm.hypervisor == "crosvm") "--tag=${share.tag}"
  ++ lib.optional share.readOnly "--readonly"
  ++ microvm.virtiofsd.extraArgs
  ++ share.extraArgs
)
