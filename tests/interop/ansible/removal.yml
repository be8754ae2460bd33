# Removes what playbook.yml has created.
- hosts: localhost
  gather_facts: false
  module_defaults:
    community.rabbitmq.rabbitmq_user: { node: "{{ node }}" }
    community.rabbitmq.rabbitmq_vhost: { node: "{{ node }}" }
    community.rabbitmq.rabbitmq_policy: { node: "{{ node }}" }
    community.rabbitmq.rabbitmq_parameter: { node: "{{ node }}" }
    community.rabbitmq.rabbitmq_global_parameter: { node: "{{ node }}" }
    community.rabbitmq.rabbitmq_upgrade: { node: "{{ node }}" }
  tasks:
    - community.rabbitmq.rabbitmq_upgrade: { action: revive }
    - command: rabbitmq-diagnostics -q check_protocol_listener amqp
      register: listener
      until: listener.rc == 0
      retries: 60
      delay: 1
      changed_when: false
    - community.rabbitmq.rabbitmq_policy: { name: short, vhost: "{{ own }}.shop", state: absent }
    - community.rabbitmq.rabbitmq_vhost_limits: { vhost: "{{ own }}.shop", state: absent }
    - community.rabbitmq.rabbitmq_user_limits: { user: "{{ own }}.anna", state: absent }
    - community.rabbitmq.rabbitmq_parameter:
        vhost: "{{ own }}.limited"
        component: vhost-limits
        name: limits
        state: absent
    - community.rabbitmq.rabbitmq_global_parameter: { name: "{{ own }}.{{ item }}", state: absent }
      loop: [house, floors]
    - community.rabbitmq.rabbitmq_user: { user: "{{ own }}.{{ item }}", state: absent }
      loop: [anna, cert, deploy]
    - community.rabbitmq.rabbitmq_vhost: { name: "{{ own }}.{{ item }}", state: absent }
      loop: [shop, limited]
