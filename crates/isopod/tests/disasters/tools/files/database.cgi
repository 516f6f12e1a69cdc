#!/bin/sh
# The query is PASSWORD,SCHEMA,RELEASE,OPERATION,ARGUMENT. A site with a newer schema migrates the data.
set -e
printf 'Content-Type: text/plain\r\n\r\n'
IFS=,
# shellcheck disable=SC2086
set -- $QUERY_STRING

refuse() { echo "refused: $1"; exit; }
replace() { echo "$2" >"new-$$"; mv "new-$$" "$1"; }

cd "$DIRECTORY" || refuse "the database has no files"
if [ "$4" = set-password ]; then
  replace password "${5:-$1}"
  echo ok
  exit
fi

read -r password <password || refuse "the database has no files"
read -r schema <schema
read -r release <release
if [ "$2" -lt "${schema#schema-}" ]; then
  timeout 3 wget -q -O /dev/null "http://192.0.2.1:8098/older-site/release-$3-has-met-$schema" || true
  refuse "the database has the newer $schema"
fi

[ "$3" -le "${release#release-}" ] || replace release "release-$3"
[ "$1" = "$password" ] || refuse "password authentication failed"
[ "schema-$2" = "$schema" ] || replace schema "schema-$2"

case $DIRECTORY,$4 in
  /data,write) echo "$5" >>rows ;;
  # Outside the volume, a row would be lost through no fault of Isopod's.
  *,write) refuse "the database is not set up" ;;
  *,read) cat rows ;;
  *,migrate) echo table >>tables ;;
esac
echo "database=$INSTANCE database-tag=$TAG ok"
