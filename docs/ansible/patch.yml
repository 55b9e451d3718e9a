# Upgrades the packages of each server and reboots it, one server at a time. See ../examples.md.
- name: Check the cluster
  hosts: nodes
  become: true
  gather_facts: false
  any_errors_fatal: true
  tags: precheck
  tasks:
    - name: Require the status OK
      ansible.builtin.command: understudy status --check
      changed_when: false

# The status may warn between the nodes, because their packages differ.
- name: Patch the servers
  hosts: nodes:witness
  serial: 1
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Update the package lists
      ansible.builtin.apt:
        update_cache: true

    - name: Begin the maintenance
      when: "'nodes' in group_names"
      block:
        # This is refused unless another node is ready to serve each module.
        - name: Move the modules away
          ansible.builtin.command: understudy maintenance on --timeout {{ move_timeout | default('5m') }}
      # The application may not start on the other node, and a node in maintenance never takes over.
      rescue:
        - name: Make the node available again
          ansible.builtin.command: understudy maintenance off

        - name: Report the failed move
          ansible.builtin.fail:
            msg: The modules did not move, so this node was not patched.

    - name: Upgrade the packages
      ansible.builtin.apt:
        upgrade: safe

    - name: Reboot
      ansible.builtin.reboot:

    # SSH may be available before the daemon, in which case the exit code is 6.
    - name: End the maintenance, and wait until the node is in sync
      ansible.builtin.command: understudy maintenance off --timeout 1h
      when: "'nodes' in group_names"
      register: resumed
      until: resumed.rc != 6
      retries: 60
      delay: 2

- name: Check the result
  hosts: nodes
  become: true
  gather_facts: false
  tasks:
    - name: Wait until the status is OK
      ansible.builtin.command: understudy status --check
      register: status
      until: status.rc == 0
      retries: 60
      delay: 3
      changed_when: false
