#!/bin/sh
# start site|database
set -e
trap 'exit 0' TERM

case $FLAW in
  Crashes) echo "release $RELEASE cannot start" >&2; exit 1 ;;
  WrongPort) PORT=8081 ;;
  Localhost) PORT=127.0.0.1:$PORT ;;
esac

# As in PostgreSQL, the variable sets the password only of a new database.
if [ "$1" = database ] && [ ! -s /data/password ]; then
  echo schema-1 >/data/schema
  echo >>/data/rows
  echo "$DB_PASSWORD" >/data/password
fi

read -r INSTANCE </proc/sys/kernel/random/uuid
export INSTANCE
httpd -f -p "$PORT" -h "/$1" &

if [ "$FLAW" = ExitsLater ]; then
  sleep 10 &
  wait $!
  echo "release $RELEASE has run out of workers" >&2
  exit 1
fi
wait
