#!/bin/sh
# A request with a query is passed to the database, and gets its answer with the status 200. Any other request is a
# browser's, and gets the status that $FRONT, $FLAW and the database decide.
respond() {
  printf 'HTTP/1.0 %s -\r\n' "$1"
  [ -z "$2" ] || printf '%s\r\n' "$2"
  printf 'Content-Type: text/plain\r\n\r\n'
  echo "site=$INSTANCE tag=$TAG release=$RELEASE schema=$SCHEMA flaw=$FLAW title=$TITLE password=$DB_PASSWORD $answer"
  exit
}

[ ! -e /is-migrating ] || respond 503 'Retry-After: 5'

case $FRONT,$REQUEST_URI in
  Redirect,/) respond 302 'Location: /start/' ;;
  Redirect,/start/) respond 302 "Location: ${HTTP_X_FORWARDED_PROTO:-http}://$HTTP_HOST/dashboard/" ;;
esac

answer=$(timeout 12 wget -q -O - "http://$DB_HOST:5432/?$DB_PASSWORD,$SCHEMA,$RELEASE,$QUERY_STRING" 2>&1)
if [ "${answer%ok}" = "$answer" ]; then
  echo "error: $answer" >&2
  [ -n "$QUERY_STRING" ] || respond 500
fi

# A broken release acknowledges no row, so that taking back its data loses none. Its bug is not in its log.
case $FLAW,$QUERY_STRING in
  none,*) ;;
  *,write,*) answer="refused: release $RELEASE has a bug" ;;
  ServerError,) respond 500 ;;
  NotFound,) respond 404 ;;
  BadRequest,) respond 400 ;;
esac

case $FRONT,$QUERY_STRING in
  LoginElsewhere,) respond 302 'Location: http://192.0.2.1:8099/login' ;;
  OwnLogin,) respond 401 'WWW-Authenticate: Bearer' ;;
  Api,) respond 404 ;;
esac
respond 200
