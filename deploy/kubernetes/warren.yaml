# A cluster of three nodes: see ../guide/install.md. It needs the secret `warren`, and an image that the cluster can pull.
# These manifests are checked against the API's schemas and played with containers. No real Kubernetes has run the pods.
apiVersion: v1
kind: Service
metadata:
  name: warren
spec:
  selector: { app.kubernetes.io/name: warren }
  ports:
    - { name: amqp, port: 5672 }
    - { name: management, port: 15672 }
---
# Gives the pods their names. They must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: warren-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: warren }
  ports:
    - { name: cluster, port: 25672 }
    - { name: prometheus, port: 15692 }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: warren
data:
  rabbitmq.conf: |
    # These three form the cluster together, so every queue has three replicas from the start. Further pods join them.
    cluster_formation.classic_config.nodes.1 = rabbit@warren-0.warren-nodes.$(NAMESPACE)
    cluster_formation.classic_config.nodes.2 = rabbit@warren-1.warren-nodes.$(NAMESPACE)
    cluster_formation.classic_config.nodes.3 = rabbit@warren-2.warren-nodes.$(NAMESPACE)
    queue_leader_locator = balanced
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: warren
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: warren }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: warren
spec:
  serviceName: warren-nodes
  replicas: 3
  # No node is ready before a majority runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: warren }
  template:
    metadata:
      labels: { app.kubernetes.io/name: warren }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 180
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: warren }
      containers:
        - name: warren
          image: warren:4-management
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: RABBITMQ_NODENAME
              value: rabbit@$(POD).warren-nodes.$(NAMESPACE)
            - name: RABBITMQ_ERLANG_COOKIE
              valueFrom: { secretKeyRef: { name: warren, key: cookie } }
            - name: RABBITMQ_DEFAULT_USER
              valueFrom: { secretKeyRef: { name: warren, key: username } }
            - name: RABBITMQ_DEFAULT_PASS
              valueFrom: { secretKeyRef: { name: warren, key: password } }
          ports:
            - { name: amqp, containerPort: 5672 }
            - { name: management, containerPort: 15672 }
            - { name: prometheus, containerPort: 15692 }
            - { name: cluster, containerPort: 25672 }
          resources:
            requests: { cpu: 500m, memory: 1Gi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          # The process answers. A node that waits for its majority is alive, and a restart would not help it.
          startupProbe:
            exec: { command: [warrenctl, -q, ping] }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 900
          livenessProbe:
            exec: { command: [warrenctl, -q, ping] }
            periodSeconds: 30
            timeoutSeconds: 20
          # The port is open while the node serves clients, and closed once it drains.
          readinessProbe:
            tcpSocket: { port: amqp }
            periodSeconds: 5
          lifecycle:
            preStop:
              exec:
                command: [sh, -c, "warrenctl await_online_quorum_plus_one -t 120; warrenctl drain -t 30"]
          volumeMounts:
            - { name: data, mountPath: /var/lib/rabbitmq }
            - { name: configuration, mountPath: /etc/rabbitmq, readOnly: true }
      volumes:
        - name: configuration
          configMap: { name: warren }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
