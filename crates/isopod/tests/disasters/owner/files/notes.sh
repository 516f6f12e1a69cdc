#!/bin/sh
set -e
mkdir -p /data/notes
sync /data
/sign /data
exec httpd -f -p 8080 -h /notes
