# Two single replicas that count their requests. Each answer has the pod's name and the count.
apiVersion: v1
kind: ConfigMap
metadata: {name: counter}
data:
  count: |
    #!/bin/sh
    echo >>/tmp/requests && dd if=/dev/null of=/tmp/requests conv=notrunc,fsync 2>/dev/null || exit
    printf 'Content-Type: text/plain\r\n\r\n%s %s' "$(hostname)" "$(wc -c </tmp/requests)"
---
# Like memory, the container's own /tmp is lost at each restart. This pod may get a spare.
apiVersion: apps/v1
kind: Deployment
metadata: {name: memory-counter}
spec:
  selector: {matchLabels: {app: memory-counter}}
  template:
    metadata: {labels: {app: memory-counter}}
    spec:
      nodeSelector: {memory-counter: allowed}
      terminationGracePeriodSeconds: 2
      volumes: [{name: script, configMap: {name: counter, defaultMode: 493}}]
      containers:
        - name: counter
          image: registry.test/nginx:1
          command: [sh, -c, "touch /tmp/requests && exec httpd -f -h /www"]
          volumeMounts: [{name: script, mountPath: /www/cgi-bin}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: disk-counter}
spec:
  selector: {matchLabels: {app: disk-counter}}
  template:
    metadata: {labels: {app: disk-counter}}
    spec:
      nodeSelector: {disk-counter: allowed}
      terminationGracePeriodSeconds: 2
      volumes: [{name: script, configMap: {name: counter, defaultMode: 493}}, {name: data, emptyDir: {}}]
      containers:
        - name: counter
          image: registry.test/nginx:1
          command: [sh, -c, "touch /tmp/requests && exec httpd -f -h /www"]
          volumeMounts: [{name: script, mountPath: /www/cgi-bin}, {name: data, mountPath: /tmp}]
---
apiVersion: v1
kind: Service
metadata: {name: memory-counter}
spec:
  type: NodePort
  selector: {app: memory-counter}
  ports: [{port: 80, nodePort: 30081}]
---
apiVersion: v1
kind: Service
metadata: {name: disk-counter}
spec:
  type: NodePort
  selector: {app: disk-counter}
  ports: [{port: 80, nodePort: 30082}]
