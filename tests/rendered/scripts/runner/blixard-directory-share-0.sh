exec /nix/store/virtiofsd/bin/virtiofsd --shared-dir=/srv/www --thread-pool-size=`nproc` --cache=auto --posix-acl --xattr --inode-file-handles=never --readonly --fd=0 --sandbox=none
