# Sets up two nodes and a witness, and protects their applications. See ../examples.md.
- name: Install understudy
  hosts: nodes:witness
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ understudy_package }}"
        dest: /var/cache/understudy.deb
        mode: "0644"

    - name: Install the package
      ansible.builtin.apt:
        deb: /var/cache/understudy.deb

- name: Create the cluster
  hosts: nodes[0]
  become: true
  gather_facts: false
  tasks:
    - name: Create the configuration and the keys
      ansible.builtin.command: >-
        understudy init --json --name {{ understudy_cluster | quote }} --address {{ ansible_host }}
      register: init
      changed_when: init.rc == 0 and (init.stdout | from_json).changed

# An invitation admits one machine.
- name: Join the cluster
  hosts: witness:nodes[1]
  serial: 1
  become: true
  gather_facts: false
  vars:
    first_node: "{{ groups.nodes[0] }}"
    is_witness: "{{ 'witness' in group_names }}"
  tasks:
    - name: Look for the key of an earlier join
      ansible.builtin.stat:
        path: /etc/understudy/{{ 'witness/' ~ understudy_cluster if is_witness else 'cluster' }}.key
        get_checksum: false
      register: key

    - name: Invite and join
      when: not key.stat.exists
      block:
        - name: Create a private file for the invitation
          delegate_to: "{{ first_node }}"
          ansible.builtin.tempfile:
            path: /run
          register: output

        # `invite` prints the code, and then runs until the machine has joined.
        - name: Start the invitation
          delegate_to: "{{ first_node }}"
          ansible.builtin.shell: >-
            understudy invite --json --timeout 2m {{ '--witness' if is_witness else '' }}
            > {{ output.path }}
          async: 180
          poll: 0
          register: invitation

        - name: Read the code
          delegate_to: "{{ first_node }}"
          ansible.builtin.command: head -n 1 {{ output.path }}
          register: invited
          until: invited.stdout != ""
          retries: 30
          delay: 1
          changed_when: false
          no_log: true

        # Every user of the machine could see the code in an argument.
        - name: Join with the code
          ansible.builtin.command:
            cmd: understudy join {{ (invited.stdout | from_json).address }} --address {{ ansible_host }}
            stdin: "{{ (invited.stdout | from_json).code }}"
          no_log: true

        - name: Wait for the end of the invitation
          delegate_to: "{{ first_node }}"
          ansible.builtin.async_status:
            jid: "{{ invitation.ansible_job_id }}"
          register: job
          until: job is finished
          retries: 60
          delay: 1
      always:
        - name: Remove the file
          delegate_to: "{{ first_node }}"
          ansible.builtin.file:
            path: "{{ output.path }}"
            state: absent

- name: Protect the applications
  hosts: nodes[0]
  become: true
  gather_facts: false
  tasks:
    - name: Protect each application
      ansible.builtin.command: understudy protect --json --yes {{ item }}
      loop: "{{ understudy_applications }}"
      register: protect
      changed_when: protect.rc == 0 and (protect.stdout_lines | last | from_json).changed

    # `protect` also succeeds for an existing module that has a warning.
    - name: Wait until the status is OK
      ansible.builtin.command: understudy status --check
      register: status
      until: status.rc == 0
      retries: 30
      delay: 3
      changed_when: false
