# An application server on a network of its own. See docs/vms/console-cli-terraform.md.
#
#   ansible-playbook playbook.yml -e endpoint=https://cloud.example.org:7380/ec2/PROJECT -e image=debian \
#     -e public_key_file=$HOME/.ssh/id_ed25519.pub
#
# The keys come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Add `-e state=absent` to delete everything.
- name: Manage an application server
  hosts: localhost
  connection: local
  gather_facts: false
  vars:
    state: present
    instance_type: c1m1
  module_defaults:
    group/aws:
      endpoint_url: "{{ endpoint }}"
      region: us-east-1 # The region can be any name.

  tasks:
    - name: Check the endpoint, since an empty one would select AWS
      ansible.builtin.assert:
        that: endpoint is match('https?://[^/]+/ec2(/|$)')
        quiet: true

    - name: Find the project's VPC
      amazon.aws.ec2_vpc_net_info:
      register: project

    - name: Terminate the instance
      amazon.aws.ec2_instance:
        filters:
          tag:Name: app
          instance-state-name: [pending, running, stopping, stopped]
        state: absent
      when: state == "absent"

    - name: Manage the SSH key
      amazon.aws.ec2_key:
        name: deploy
        key_material: "{{ lookup('file', public_key_file) }}"
        state: "{{ state }}"

    - name: Manage the subnet
      amazon.aws.ec2_vpc_subnet:
        vpc_id: "{{ project.vpcs[0].id }}"
        cidr: 10.30.0.0/24
        tags: {Name: apps}
        state: "{{ state }}"
      register: apps

    - name: Run the instance
      amazon.aws.ec2_instance:
        name: app
        image_id: "{{ image }}"
        instance_type: "{{ instance_type }}"
        vpc_subnet_id: "{{ apps.subnet.id }}"
        key_name: deploy
        tags: {Role: backend}
        state: running
      when: state == "present"
