# Three nodes in Kubernetes: build the image `orders:1` from the Dockerfile, then `kubectl apply -f kubernetes.yaml`.
# `make chart REWRITE=1` renders this file from the chart's defaults.
# The nodes have no TLS, so they refuse to start until you set RAFTORAL_INSECURE below to "true". Do that only if your
# network enforces the NetworkPolicy, or you trust every pod. For TLS, use the chart.
# Without TLS, any process that reaches the peer port has full access. The API needs a token.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "orders"
spec:
  podSelector: {matchLabels: {app: "orders"}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: "orders"}}}]
      ports: [{port: 7400}]
    - from:
        - podSelector: {matchLabels: {orders-client: "true"}}
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports: [{port: 7480}]
---
# Maintenance of the machines stops one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "orders"
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: "orders"}}
---
apiVersion: v1
kind: Service
metadata:
  name: "orders"
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # Nodes must find each other before they are ready.
  selector: {app: "orders"}
  ports: [{name: peers, port: 7400}]
---
# For clients: it leads to the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: orders-api
spec:
  selector: {app: "orders"}
  ports: [{name: http, port: 7480}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "orders"
  annotations: {raftoral/pods: "3f1f637c4cc7f06185bc3fdfec805660754a35dc6710ed518a47f4ec19ac8266"}
spec:
  serviceName: "orders"
  replicas: 3
  # No node is ready before most of them run, so they start together. An update still replaces one at a time.
  podManagementPolicy: Parallel
  # The claims are the database. `Delete` would erase it at a scale to zero.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector: {matchLabels: {app: "orders"}}
  template:
    metadata:
      labels: {app: "orders"}
    spec:
      terminationGracePeriodSeconds: 60  # A stop waits for the activities that are not safe to repeat.
      # Machines are not a second spread constraint, because the scheduler ignores both where there are no zones.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app: "orders"}}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: "orders"}}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch  # Otherwise each start makes the data readable for the group.
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: "orders:1"
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - name: RAFTORAL_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: RAFTORAL_LISTEN
              value: 0.0.0.0:7400
            - name: RAFTORAL_HTTP
              value: 0.0.0.0:7480
            - name: RAFTORAL_ADVERTISE
              value: $(RAFTORAL_NAME).orders:7400
            - name: RAFTORAL_JOIN
              value: orders-0.orders:7400,orders-1.orders:7400,orders-2.orders:7400
            - name: RAFTORAL_EXPECT
              value: "3"
            - name: RAFTORAL_INSECURE
              value: "false"
            - name: RAFTORAL_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: RAFTORAL_ACTIVITY_PROCESSES
              valueFrom:
                resourceFieldRef:
                  divisor: "1"
                  resource: requests.cpu
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
          ports: [{name: peers, containerPort: 7400}, {name: http, containerPort: 7480}]
          # The port opens only after the application is imported.
          startupProbe:
            exec:
              command:
                - python
                - -Sc
                - |
                  import http.client, sys
                  node = http.client.HTTPConnection("127.0.0.1", 7480)
                  node.request("GET", "/livez")
                  response = node.getresponse()
                  sys.exit(0 if response.status == 200 else response.read().decode())
            timeoutSeconds: 5
            periodSeconds: 5
            failureThreshold: 121
          livenessProbe:
            exec:
              command:
                - python
                - -Sc
                - |
                  import http.client, sys
                  node = http.client.HTTPConnection("127.0.0.1", 7480)
                  node.request("GET", "/livez")
                  response = node.getresponse()
                  sys.exit(0 if response.status == 200 else response.read().decode())
            timeoutSeconds: 5
            periodSeconds: 10
          readinessProbe:
            exec:
              command:
                - python
                - -Sc
                - |
                  import http.client, sys
                  node = http.client.HTTPConnection("127.0.0.1", 7480)
                  node.request("GET", "/readyz")
                  response = node.getresponse()
                  sys.exit(0 if response.status == 200 else response.read().decode())
            timeoutSeconds: 5
            periodSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: "10Gi"}}
