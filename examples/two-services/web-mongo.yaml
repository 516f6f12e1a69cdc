# nginx and MongoDB side by side in one pod. The service gives nginx an address, a name and a node port.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web-mongo
  labels: {app: web-mongo}
spec:
  # Each replica would have a database of its own.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: web-mongo}
  template:
    metadata:
      labels: {app: web-mongo}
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
        - name: mongo
          # Needs a processor with AVX, or ARMv8.2. A Raspberry Pi 4 has neither.
          image: docker.io/library/mongo:8
          env:
            # With the image's own value, MongoDB crashes or refuses to start on many kernels since Linux 6.19.
            - {name: GLIBC_TUNABLES, value: glibc.pthread.rseq=1}
          ports:
            - {name: mongo, containerPort: 27017}
          readinessProbe:
            tcpSocket: {port: mongo}
            periodSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data/db}
      volumes:
        - name: data
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: web-mongo
spec:
  type: NodePort
  selector: {app: web-mongo}
  ports:
    - {name: http, port: 80, targetPort: http, nodePort: 30080}
---
# MongoDB has no password, so other pods and machines may reach only nginx. In the pod, MongoDB is at localhost.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: web-mongo
spec:
  podSelector:
    matchLabels: {app: web-mongo}
  ingress:
    - ports:
        - {port: http}
