exec /nix/store/virtiofsd/bin/virtiofsd --shared-dir=/srv/files --thread-pool-size=`nproc` --cache=auto --posix-acl --xattr --inode-file-handles=prefer --readonly --fd=3 --sandbox=chroot
