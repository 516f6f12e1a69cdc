# The site of the scenario, with placeholders in capitals.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: posts}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: blog}
spec: {type: LoadBalancer, selector: {app: blog}, ports: [{port: 8081, targetPort: 80}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: blog}
spec:
  selector: {matchLabels: {app: blog}}
  template:
    metadata: {labels: {app: blog}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: posts, persistentVolumeClaim: {claimName: posts}}]
      containers:
        - name: web
          image: IMAGE_NAME
          command: [/start]
          env: [{name: THEME, value: THEME_NAME}]
          volumeMounts: [{name: posts, mountPath: /data}]
