apiVersion: apps/v1
kind: Deployment
metadata: {name: site}
spec:
  strategy: {type: RollingUpdate}
  selector: {matchLabels: {app: site}}
  template:
    metadata: {labels: {app: site}}
    spec:
      terminationGracePeriodSeconds: 2
      containers: [{name: nginx, image: "registry.test/nginx:site-1"}]
---
apiVersion: v1
kind: Service
metadata: {name: site}
spec:
  type: NodePort
  selector: {app: site}
  ports: [{port: 80, nodePort: 30100}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: photos}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: photos}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: photos}}
  template:
    metadata: {labels: {app: photos}}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: data, persistentVolumeClaim: {claimName: photos}}]
      containers:
        - name: notes
          image: registry.test/busybox:1
          command: [/start]
          volumeMounts: [{name: data, mountPath: /data}]
---
apiVersion: v1
kind: Service
metadata: {name: photos}
spec:
  type: NodePort
  selector: {app: photos}
  ports: [{port: 8080, nodePort: 30101}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: postgres}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres}
spec:
  serviceName: postgres
  selector: {matchLabels: {app: postgres}}
  template:
    metadata: {labels: {app: postgres}}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: data, persistentVolumeClaim: {claimName: postgres}}]
      containers:
        - name: postgres
          image: registry.test/postgres:1
          volumeMounts: [{name: data, mountPath: /data/db}]
---
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec:
  type: NodePort
  selector: {app: postgres}
  ports: [{port: 27017, nodePort: 30432}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: home}
spec:
  rules:
    - host: site.example.test
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: site, port: {number: 80}}}}]
    - host: photos.example.test
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: photos, port: {number: 8080}}}}]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: visitor}
spec:
  schedule: "* * * * *"
  # A Job that never ends then holds up all later ones, which the owner notices.
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        spec:
          nodeSelector: {kubernetes.io/hostname: NODE}
          restartPolicy: Never
          terminationGracePeriodSeconds: 1
          containers:
            - name: visit
              image: registry.test/busybox:1
              command:
                - sh
                - -c
                - until timeout 3 wget -qO- 'http://photos:8080/cgi-bin/notes?visit'; do sleep 1; done
