rm -rf .scratch
mkdir .scratch
printf '%-12287s\n' 'blixard-job pending' > job-status.disk

[ -e login.pub ] || printf '%4095s\n' > login.pub
[ -e .saved-files ] || truncate -s 32K .saved-files

if ! [ -e credentials.disk ]; then
  if [ -n "${INVOCATION_ID-}" ]; then
    echo "this host's Blixard is too old to give the VM its credentials: upgrade it" >&2
    exit 1
  fi
  rm -f credentials.disk
  printf '%8191s\n' > credentials.disk
fi
