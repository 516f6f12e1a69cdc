#!/bin/sh
# Starts PostgreSQL so that it survives a power cut at any point. A failure is then the cluster's.
set -e
cd /data/db
/sign /data/db

if [ ! -d postgres ]; then
  rm -rf new
  initdb --auth=trust --username=postgres --wal-segsize=1 new >/dev/null
  echo 'host all all all trust' >>new/pg_hba.conf
  sync new/pg_hba.conf
  mv new postgres
  sync .
fi

# PostgreSQL refuses a lock file that a power cut has torn. Between containers, the file locks nothing anyway.
rm -f postgres/postmaster.pid
exec postgres -D postgres -c listen_addresses='*' -c port=27017 -c unix_socket_directories=/tmp -c shared_buffers=16MB
