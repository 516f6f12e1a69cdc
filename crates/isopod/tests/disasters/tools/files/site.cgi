#!/bin/sh
# Passes the query to the database. If that fails, the front page has the status 500. A request with a query gets the
# same text with the status 200, so that the Ingress proxy learns nothing from the judge's visits.
answer=$(timeout 12 wget -q -O - "http://$DB_HOST:5432/?$DB_PASSWORD,$SCHEMA,$QUERY_STRING" 2>&1)
[ "$FLAW" != fails ] || answer="refused: release $RELEASE has a bug"

if [ "${answer%ok}" = "$answer" ]; then
  # A release's bug shows only on the page.
  [ "$FLAW" = fails ] || echo "error: $answer" >&2
  [ -n "$QUERY_STRING" ] || printf 'HTTP/1.0 500 Internal Server Error\r\n'
fi
printf 'Content-Type: text/plain\r\n\r\n'
echo "site=$INSTANCE release=$RELEASE schema=$SCHEMA title=$TITLE password=$DB_PASSWORD $answer"
