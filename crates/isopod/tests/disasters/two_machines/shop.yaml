# The part of the shop that prefers the machine NODE: a database, and a site whose page comes from that database.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: database-NODE}
spec:
  serviceName: database-NODE
  selector: {matchLabels: {app: database-NODE}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  template:
    metadata: {labels: {app: database-NODE}}
    spec:
      terminationGracePeriodSeconds: 2
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [NODE]}]}
      containers:
        - name: postgres
          image: registry.test/postgres:1
          readinessProbe: {tcpSocket: {port: 27017}, periodSeconds: 2}
          volumeMounts: [{name: data, mountPath: /data/db}]
---
apiVersion: v1
kind: Service
metadata: {name: database-NODE}
spec:
  type: NodePort
  selector: {app: database-NODE}
  ports: [{port: 27017, nodePort: PORT}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: site-NODE}
data:
  index.cgi: |
    #!/bin/sh
    export PATH=$(echo /usr/lib/postgresql/*/bin):/bin PGCONNECT_TIMEOUT=5
    rows=$(psql -At -h database-NODE -p 27017 -U postgres -c 'select count(*) from numbers') ||
      { printf 'Status: 503 No database\r\n\r\n'; exit; }
    printf 'Content-Type: text/plain\r\n\r\n%s rows\n' "$rows"
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: site-NODE}
spec:
  selector: {matchLabels: {app: site-NODE}}
  template:
    metadata: {labels: {app: site-NODE}}
    spec:
      terminationGracePeriodSeconds: 2
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [NODE]}]}
      volumes: [{name: page, configMap: {name: site-NODE, defaultMode: 493}}]
      containers:
        - name: site
          image: registry.test/postgres:1
          command: [httpd, -f, -p, "8080", -h, /www]
          volumeMounts: [{name: page, mountPath: /www/cgi-bin}]
---
apiVersion: v1
kind: Service
metadata: {name: site-NODE}
spec:
  selector: {app: site-NODE}
  ports: [{port: 8080}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site-NODE}
spec:
  rules:
    - host: NODE.example.test
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: site-NODE, port: {number: 8080}}}}]
