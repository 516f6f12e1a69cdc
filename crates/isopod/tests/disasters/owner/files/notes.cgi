#!/bin/sh
# Keeps each number in a file of that name. The last line tells that the request succeeded and is durable.
set -e
printf 'Content-Type: text/plain\r\n\r\n'
cd /data/notes

case $QUERY_STRING in
  write-*)
    range=${QUERY_STRING#write-}
    numbers=$(seq "${range%-*}" "${range#*-}")
    for number in $numbers; do echo "$number" >"$number"; done
    # shellcheck disable=SC2086
    sync $numbers .
    ;;
  list) find . -type f -exec awk '"./" $0 == FILENAME' {} + ;;
  writers) uniq ../writers ;;
  version) echo "$VERSION" ;;
  visit) date +%s >../visited ;;
  visited) cat ../visited ;;
  *) exit 1 ;;
esac
echo "done"
