# Writes each of its arguments to standard output: a name, a NUL byte, and a tar archive. If $follows is true, it follows
# a link that is an argument, as scp does, because the directory of a service with DynamicUser is one.
follows=${follows:-true}
command -v tar > /dev/null || exit 127
# GNU tar exits with 1 if a file has changed meanwhile, as those of a running service do. It prints a warning.
tolerated=0
if tar --version 2> /dev/null | grep -q GNU; then tolerated=1; fi

status=0
for path; do
  if ! $follows && [ -L "$path" ]; then
    real=$path
  elif [ -e "$path" ]; then
    real=$(readlink -f -- "$path")
  else
    printf '%s: No such file or directory\n' "$path" >&2
    status=1
    continue
  fi
  printf '%s\0' "$(basename -- "$path")"
  tar -C "$(dirname -- "$real")" -cf - "./$(basename -- "$real")" || [ $? = $tolerated ] || status=1
done
exit $status
