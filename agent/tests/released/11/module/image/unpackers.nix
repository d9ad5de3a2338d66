# The packages with the programs that unpack a disk image; see agent/host/src/import/format.rs.
pkgs: [
  pkgs.qemu_kvm
  pkgs.bzip2
  pkgs.gzip
  pkgs.lz4
  pkgs.xz
  pkgs.zstd
]
