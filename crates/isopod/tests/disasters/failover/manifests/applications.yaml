apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      nodeSelector: {web: allowed}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: web}}}
      volumes: [{name: work, emptyDir: {}}]
      containers:
        - name: nginx
          image: registry.test/nginx:1
          volumeMounts: [{name: work, mountPath: /work}]
          readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 2, timeoutSeconds: 5}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: single}
spec:
  replicas: 1
  selector: {matchLabels: {app: single}}
  template:
    metadata: {labels: {app: single}}
    spec:
      nodeSelector: {single: allowed}
      # It has no emptyDir, so that it gets a spare.
      volumes: [{name: slow, configMap: {name: slow-start, optional: true}}]
      containers:
        - name: nginx
          image: registry.test/nginx:1
          volumeMounts: [{name: slow, mountPath: /slow}]
          readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 2, timeoutSeconds: 5}
          # With these, an event can keep a new pod from starting, or delay it.
          imagePullPolicy: Always
          command: [sh, -c, "trap exit TERM; sleep `cat /slow/delay 2>/dev/null || echo 0` & wait; exec nginx -g 'daemon off;'"]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {minAvailable: 1, selector: {matchLabels: {app: web}}}
---
# It comes before the load balancers, whose random node ports could take its port.
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec:
  type: NodePort
  selector: {app: postgres}
  ports: [{port: 27017, nodePort: 30432}]
---
apiVersion: v1
kind: Service
metadata: {name: web-ipv6}
spec:
  type: NodePort
  ipFamilies: [IPv6]
  selector: {app: web}
  ports: [{port: 80, nodePort: 30080}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  loadBalancerIP: 192.0.2.200
  selector: {app: web}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: single}
spec:
  selector: {app: single}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: isopod-ingress, namespace: kube-system}
spec:
  type: LoadBalancer
  loadBalancerIP: 192.0.2.220
  externalTrafficPolicy: Local
  ports: [{name: http, port: 80}, {name: https, port: 443}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: sites}
spec:
  rules:
    - host: web.example.test
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]
    - host: single.example.test
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: single, port: {number: 80}}}}]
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
      nodeSelector: {postgres: allowed}
      terminationGracePeriodSeconds: 2
      volumes: [{name: data, persistentVolumeClaim: {claimName: postgres}}]
      containers:
        - name: postgres
          image: registry.test/postgres:1
          volumeMounts: [{name: data, mountPath: /data/db}]
