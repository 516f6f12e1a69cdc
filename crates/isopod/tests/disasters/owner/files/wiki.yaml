apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: wiki}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: wiki}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: wiki}}
  template:
    metadata: {labels: {app: wiki}}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: data, persistentVolumeClaim: {claimName: wiki}}]
      containers:
        - name: notes
          image: registry.test/busybox:1
          command: [/start]
          volumeMounts: [{name: data, mountPath: /data}]
          env: [{name: VERSION, value: "{{ .Values.version }}"}]
---
apiVersion: v1
kind: Service
metadata: {name: wiki}
spec:
  type: NodePort
  selector: {app: wiki}
  ports: [{port: 8080, nodePort: 30102}]
