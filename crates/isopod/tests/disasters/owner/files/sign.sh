#!/bin/sh
# Signs a volume for as long as the container runs. If signatures alternate, two containers ran at once.
read -r container </proc/sys/kernel/random/uuid
printf '\n%s\n' "$container" >>"$1/writers"
while sleep 0.5; do
  echo "$container" >>"$1/writers"
done &
