apiVersion: v1
kind: ConfigMap
metadata: {name: note, labels: {app: note}}
data: {text: first}
---
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: isopod.local/examples/busybox:1
      command: [httpd, -f, -p, "8080", -h, /files]
      readinessProbe: {tcpSocket: {port: 8080}}
      volumeMounts: [{name: files, mountPath: /files}]
  volumes: [{name: files, emptyDir: {}}]
