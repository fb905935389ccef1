# Three nodes in Kubernetes: build the image `orders:1` from the Dockerfile, then `kubectl apply -f kubernetes.yaml`.
apiVersion: v1
kind: Service
metadata:
  name: orders
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # A node is ready when it has found the others, so they need its name before.
  selector: {app: orders}
  ports: [{name: peers, port: 7400}]
---
# Clients use http://orders-api:7480, which leads to the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: orders-api
spec:
  selector: {app: orders}
  ports: [{name: http, port: 7480}]
---
# Peer traffic is not encrypted here, so only nodes may reach its port. Or give them certificates (RAFTORAL_TLS).
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: orders
spec:
  podSelector: {matchLabels: {app: orders}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: orders}}}]
      ports: [{port: 7400}]
    # The API needs a token. It is open to pods with this label, and to the namespace of Prometheus.
    - from:
        - podSelector: {matchLabels: {orders-client: "true"}}
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
      ports: [{port: 7480}]
---
# Maintenance of the machines stops one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: orders
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: orders}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: orders
spec:
  serviceName: orders
  replicas: 3
  # Begin all nodes, in their order, without waiting until each is ready: none is before most of them run, so after a
  # power failure the first one would be waited for for ever. An update still waits for each node, the last one first.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: orders}}
  template:
    metadata:
      labels: {app: orders}
    spec:
      terminationGracePeriodSeconds: 15  # Longer than RAFTORAL_STOP_GRACE, which is 8 seconds.
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch  # Otherwise each start makes the data readable for the group.
      containers:
        - name: node
          image: orders:1
          env:
            - name: RAFTORAL_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: RAFTORAL_LISTEN, value: "0.0.0.0:7400"}
            - {name: RAFTORAL_HTTP, value: "0.0.0.0:7480"}
            - {name: RAFTORAL_ADVERTISE, value: "$(RAFTORAL_NAME).orders:7400"}
            - {name: RAFTORAL_JOIN, value: "orders-0.orders:7400,orders-1.orders:7400,orders-2.orders:7400"}
            - {name: RAFTORAL_EXPECT, value: "3"}
            - {name: RAFTORAL_INSECURE, value: "true"}
          ports: [{name: peers, containerPort: 7400}, {name: http, containerPort: 7480}]
          livenessProbe:
            exec:
              command: [python, -c, "from urllib.request import urlopen; urlopen('http://127.0.0.1:7480/livez')"]
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            exec:
              command: [python, -c, "from urllib.request import urlopen; urlopen('http://127.0.0.1:7480/readyz')"]
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
