# A page on every node behind an Ingress, and PostgreSQL on a volume of the first server.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: web }
spec:
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      containers:
        - name: web
          image: isopod.local/examples/busybox:1
          imagePullPolicy: Never
          command: [sh, -c, "echo welcome >/tmp/index.html; exec httpd -f -h /tmp"]
          readinessProbe: { tcpSocket: { port: 80 }, timeoutSeconds: 10 }
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec:
  selector: { app: web }
  ports: [{ port: 80 }]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: web }
spec:
  rules:
    - http:
        paths:
          - path: /
            pathType: Prefix
            backend: { service: { name: web, port: { number: 80 } } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: database }
spec:
  serviceName: database
  selector: { matchLabels: { app: database } }
  template:
    metadata: { labels: { app: database } }
    spec:
      nodeSelector: { kubernetes.io/hostname: s1 }
      containers:
        - name: postgres
          image: isopod.local/examples/postgres:1
          imagePullPolicy: Never
          # After a power cut, the lock file may name a process of the new container.
          command: [sh, -c, "rm -f /data/db/postgres/postmaster.pid; exec /start"]
          readinessProbe: { tcpSocket: { port: 27017 }, timeoutSeconds: 10 }
          volumeMounts: [{ name: data, mountPath: /data/db }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } }
---
apiVersion: v1
kind: Service
metadata: { name: database }
spec:
  type: NodePort
  selector: { app: database }
  ports: [{ port: 27017, nodePort: 30432 }]
