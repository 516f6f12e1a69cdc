#!/bin/sh
# The query is PASSWORD,SCHEMA,OPERATION,ARGUMENT. A site with a newer schema migrates the data.
set -e
printf 'Content-Type: text/plain\r\n\r\n'
IFS=,
# shellcheck disable=SC2086
set -- $QUERY_STRING

refuse() { echo "refused: $1"; exit; }
replace() { echo "$2" >"/data/new-$$"; mv "/data/new-$$" "/data/$1"; }

if [ "$3" = set-password ]; then
  replace password "${4:-$1}"
  echo ok
  exit
fi

read -r password </data/password || refuse "the database has no files"
read -r schema </data/schema
[ "$1" = "$password" ] || refuse "password authentication failed"
[ "$2" -ge "${schema#schema-}" ] || refuse "the database has the newer $schema"
[ "schema-$2" = "$schema" ] || replace schema "schema-$2"

case $3 in
  write) echo "$4" >>/data/rows ;;
  read) cat /data/rows ;;
esac
echo "database=$INSTANCE ok"
