for size in /sys/block/vd*/size; do
  disk=${size%/size}
  if [ "$(< "$size")" = 8 ]; then cat "/dev/${disk##*/}" > /run/blixard-login/key; fi
done
