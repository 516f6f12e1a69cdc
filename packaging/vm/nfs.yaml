# For `check`: an export of the machine's own NFS server, whole and as a subPath.
apiVersion: v1
kind: Pod
metadata: {name: nfs}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: c
      image: isopod.local/examples/busybox:1
      command: [sleep, "100000"]
      volumeMounts: [{name: data, mountPath: /data}, {name: data, mountPath: /part, subPath: a/b}]
  volumes: [{name: data, nfs: {server: 127.0.0.1, path: /srv}}]
