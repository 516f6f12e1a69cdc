#!/bin/sh
# publish TAG RELEASE NAME=VALUE...
# Publishes the image busybox:base with these variables, and writes its digest to ~/release-RELEASE.
set -e
cd
url=http://192.0.2.1:5000/v2/busybox
kind=application/vnd.oci.image.manifest.v1+json
digest() { echo "sha256:$(sha256sum <"$1" | cut -c -64)"; }

if [ ! -e base-config ]; then
  curl -fsS -H "Accept: $kind" $url/manifests/base >base-manifest
  curl -fsS "$url/blobs/$(sed -E 's/.*"config":[^}]*(sha256:[0-9a-f]*).*/\1/' base-manifest)" >base-config
fi

tag=$1 release=$2
shift 2
variables=$(printf '"%s",' "TAG=$tag" "RELEASE=$release" "$@")
sed "s|\"Env\":\[|&$variables|" base-config >config
sed -E "s/$(digest base-config)/$(digest config)/; s/(\"config\":[^}]*\"size\":)[0-9]*/\1$(wc -c <config)/" base-manifest >manifest

upload=$(curl -fsS -i -X POST $url/blobs/uploads/ | tr -d '\r' | sed -n 's/^Location: //p')
curl -fsS -T config "$upload&digest=$(digest config)" --next -fsS -H "Content-Type: $kind" -T manifest "$url/manifests/$tag"
digest manifest >"release-$release"
