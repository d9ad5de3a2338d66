pid=0
if [ -e "$2" ]; then pid=$(cat "$2"); rm "$2"; elif [ "$SERVICE_RESULT" != success ]; then pid=$(systemctl show --value --property=MainPID "blixard-auto@$1" "blixard-vm@$1" | sort -n | tail -n 1); fi
[ "$pid" -gt 0 ] || exit 0
timeout 3 tail --pid="$pid" --sleep-interval=0.05 --follow /dev/null && exit
echo "virtiofsd exited while $1 was running; killing the VM" >&2
kill -KILL "$pid"
