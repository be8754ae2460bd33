# Sets up a broker with the modules of community.rabbitmq that call rabbitmqctl or the HTTP API.
# `own` is the prefix of all names. The node is drained first, so that all changes go through a node that leads nothing.
- hosts: localhost
  gather_facts: false
  module_defaults:
    community.rabbitmq.rabbitmq_user: { node: "{{ node }}" }
    community.rabbitmq.rabbitmq_vhost: { node: "{{ node }}" }
    community.rabbitmq.rabbitmq_policy: { node: "{{ node }}" }
    community.rabbitmq.rabbitmq_parameter: { node: "{{ node }}" }
    community.rabbitmq.rabbitmq_global_parameter: { node: "{{ node }}" }
    community.rabbitmq.rabbitmq_feature_flag: { node: "{{ node }}" }
    community.rabbitmq.rabbitmq_upgrade: { node: "{{ node }}" }
  tasks:
    - name: A feature flag
      community.rabbitmq.rabbitmq_feature_flag: { name: maintenance_mode_status }
    - name: Maintenance
      community.rabbitmq.rabbitmq_upgrade: { action: drain }
    - name: Another node leads the metadata
      shell: |
        own=$(rabbitmqctl eval 'node().' | tr -d "'")
        [ -n "$own" ] && rabbitmq-diagnostics -s metadata_store_status | grep -w leader | grep -vwF "$own"
      <<: &awaited { register: result, until: result.rc == 0, retries: 60, delay: 1, changed_when: false }
    - name: Virtual hosts
      community.rabbitmq.rabbitmq_vhost: { name: "{{ item }}", state: present }
      loop: ["{{ own }}.shop", "{{ own }}.limited"]
    - name: A user with permissions in two virtual hosts, and for topics
      community.rabbitmq.rabbitmq_user:
        user: "{{ own }}.anna"
        password: secret
        update_password: always
        tags: monitoring,policymaker
        permissions:
          - { vhost: "{{ own }}.shop", configure_priv: "^own", write_priv: ".*", read_priv: "^$" }
          - { vhost: /, configure_priv: "^$", write_priv: "^$", read_priv: ".*" }
        topic_permissions:
          - { vhost: "{{ own }}.shop", exchange: amq.topic, write_priv: "^a", read_priv: "^b" }
    - name: A user without a password
      community.rabbitmq.rabbitmq_user: { user: "{{ own }}.cert", vhost: "{{ own }}.shop", read_priv: ".*" }
    - name: Limits of a virtual host
      community.rabbitmq.rabbitmq_vhost_limits: { vhost: "{{ own }}.shop", max_queues: 50, max_connections: 100 }
    - name: Limits of a user
      community.rabbitmq.rabbitmq_user_limits: { user: "{{ own }}.anna", max_connections: 5, max_channels: 50 }
    - name: A policy
      community.rabbitmq.rabbitmq_policy:
        name: short
        vhost: "{{ own }}.shop"
        pattern: '^jobs\.'
        apply_to: queues
        priority: "3"
        tags: { max-length: 1000, overflow: reject-publish }
    - name: A parameter
      community.rabbitmq.rabbitmq_parameter:
        vhost: "{{ own }}.limited"
        component: vhost-limits
        name: limits
        value: '{"max-queues": 7}'
    - name: Global parameters
      community.rabbitmq.rabbitmq_global_parameter: { name: "{{ own }}.{{ item.name }}", value: "{{ item.value }}" }
      loop:
        - { name: house, value: '"north"' }
        - { name: floors, value: '{"first": [1, 2]}' }
    - name: A user for the HTTP API
      community.rabbitmq.rabbitmq_user:
        user: "{{ own }}.deploy"
        password: secret
        tags: management
        permissions: [{ vhost: "{{ own }}.limited", configure_priv: ".*", write_priv: ".*", read_priv: ".*" }]
    - name: A queue
      community.rabbitmq.rabbitmq_queue:
        <<: &api { login_host: "{{ http_host }}", login_port: "{{ http_port }}", vhost: "{{ own }}.limited", login_user: "{{ own }}.deploy", login_password: secret }
        name: jobs
        message_ttl: 60000
    - name: Another node leads the queue
      shell: |
        [ "$(rabbitmqctl -s list_queues -p {{ own }}.limited --online name)" = jobs ] &&
          [ -z "$(rabbitmqctl -s list_queues -p {{ own }}.limited --local name)" ]
      <<: *awaited
    - name: An exchange
      community.rabbitmq.rabbitmq_exchange: { <<: *api, name: events, exchange_type: topic }
    - name: A binding
      community.rabbitmq.rabbitmq_binding: { <<: *api, name: events, destination: jobs, destination_type: queue, routing_key: job.new }
    - name: A plugin, and no others
      community.rabbitmq.rabbitmq_plugin: { names: rabbitmq_management, state: enabled }
