# nginx and Redis side by side in one pod. The service gives nginx an address, a name and a node port.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web-redis
  labels: {app: web-redis}
spec:
  # Each replica would have a database of its own.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: web-redis}
  template:
    metadata:
      labels: {app: web-redis}
    spec:
      # nginx's image stops gracefully, which a browser's open connection can delay.
      terminationGracePeriodSeconds: 5
      containers:
        - name: nginx
          image: docker.io/library/nginx:1.29
          ports:
            - {name: http, containerPort: 80}
          readinessProbe:
            httpGet: {path: /, port: http}
            periodSeconds: 5
        - name: redis
          image: docker.io/library/redis:8
          ports:
            - {name: redis, containerPort: 6379}
          readinessProbe:
            tcpSocket: {port: redis}
            periodSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        - name: data
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: web-redis
spec:
  type: NodePort
  selector: {app: web-redis}
  ports:
    - {name: http, port: 80, targetPort: http, nodePort: 30081}
---
# Redis has no password, so other pods and machines may reach only nginx. In the pod, Redis is at localhost.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: web-redis
spec:
  podSelector:
    matchLabels: {app: web-redis}
  ingress:
    - ports:
        - {port: http}
