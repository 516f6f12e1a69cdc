# A site on the second node, with a claim and the node's files.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: site}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: site}
spec:
  selector: {matchLabels: {app: site}}
  template:
    metadata: {labels: {app: site}}
    spec:
      terminationGracePeriodSeconds: 1
      nodeSelector: {kubernetes.io/hostname: node-2}
      containers:
        - name: site
          image: isopod.local/examples/busybox:1
          command: [sh, -c, echo started; exec httpd -f -h /claim]
          readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}
          volumeMounts: [{name: claim, mountPath: /claim}, {name: node, mountPath: /node}]
      volumes:
        - {name: claim, persistentVolumeClaim: {claimName: site}}
        - {name: node, hostPath: {path: /}}
---
apiVersion: v1
kind: Service
metadata: {name: site}
spec: {type: LoadBalancer, selector: {app: site}, ports: [{port: 80, nodePort: 30080}]}
