# Each `ansible_host` must be an IP address, because the cluster uses it too.
nodes:
  hosts:
    # The first node has the application's data.
    node1: { ansible_host: 10.0.0.1 }
    node2: { ansible_host: 10.0.0.2 }
witness:
  hosts:
    node3: { ansible_host: 10.0.0.3 }
all:
  vars:
    # Any other user needs sudo.
    ansible_user: root
    # A file on the control node.
    understudy_package: understudy.deb
    understudy_cluster: demo
    # The arguments of `understudy protect` for each application.
    understudy_applications:
      - postgresql --name pg --address 10.0.0.100 --set clients=10.0.0.0/24
