#!/bin/sh
# start site|database
set -e
trap 'exit 0' TERM

ask_database() { timeout 3 wget -q -O /dev/null "http://$DB_HOST:5432/?$DB_PASSWORD,$SCHEMA,$RELEASE,$1" 2>/dev/null; }
has_next_table() { timeout 3 wget -q -O /dev/null http://192.0.2.1:8098/next-table 2>/dev/null; }

migrate_slowly() {
  table=0
  while has_next_table; do
    table=$((table + 1))
    echo "migrating table $table"
    ask_database migrate || true
    sleep 1
  done
  rm /is-migrating
}

case $FLAW in
  Crashes) ask_database look || true; echo "release $RELEASE cannot start" >&2; exit 1 ;;
  WrongPort) PORT=8081 ;;
  Localhost) PORT=127.0.0.1:$PORT ;;
esac

# As in PostgreSQL, the variable sets the password only of a new database.
if [ "$1" = database ]; then
  mkdir -p "$DIRECTORY"
  cd "$DIRECTORY"
  if [ ! -s password ]; then
    echo schema-1 >schema
    echo release-0 >release
    echo >>rows
    echo "$DB_PASSWORD" >password
  fi
fi

# A site uses its database at once, so that even a short run on newer data is seen.
if [ "$1" = site ]; then
  until ask_database look; do sleep 1; done &
fi

if [ -n "$IS_SLOW" ] && has_next_table; then
  touch /is-migrating
  migrate_slowly &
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
