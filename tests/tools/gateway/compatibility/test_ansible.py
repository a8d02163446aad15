"""Ansible's modules ``consul_kv`` and ``consul_session``, and its lookup ``consul_kv``."""

from __future__ import annotations

import sys

from .deployment import Deployment, needs

pytestmark = needs("ansible-playbook")

PLAYBOOK = """
- hosts: localhost
  gather_facts: false
  collections: [community.general]
  module_defaults:
    community.general.consul_kv: &gateway
      {scheme: https, host: 127.0.0.1, port: "{{ port }}", token: "{{ token }}"}
    community.general.consul_session: {<<: *gateway, ca_path: "{{ ca }}"}
  vars:
    url: "https://127.0.0.1:{{ port }}"
  tasks:
    - consul_kv: {key: app/a, value: one, flags: "7"}
      register: first
    - consul_kv: {key: app/a, value: one, flags: "7"}
      register: again
    - consul_kv: {key: app/a, value: two, cas: "{{ first.data.ModifyIndex }}"}
      register: current
    - consul_kv: {key: app/a, value: three, cas: "{{ first.data.ModifyIndex }}"}
      register: outdated
    - consul_session: {name: deploy, ttl: 600}
      register: session
    - consul_kv: {key: app/lock, value: mine, state: acquire, session: "{{ session.session_id }}"}
      register: lock
    - consul_session: {state: list}
      register: listed
    - assert:
        that:
          - first.changed and first.data.Flags == 7 and not again.changed
          - current.changed and not outdated.changed
          - lock.changed and listed.sessions | map(attribute='Name') == ['deploy']
          - lookup('community.general.consul_kv', 'app/a', url=url, token=token) == 'two'
          - query('community.general.consul_kv', 'app/', recurse=true, url=url, token=token)
            == ['two', 'mine']
    - consul_session: {state: absent, id: "{{ session.session_id }}"}
    - consul_kv: {key: app/l, recurse: true, state: absent}
"""


async def test_a_playbook(deployment: Deployment) -> None:
    (deployment.folder / "playbook.yml").write_text(PLAYBOOK)
    gateway, call = deployment.gateways[0].endpoint, deployment.endpoint.call
    variables = {
        "ansible_python_interpreter": sys.executable,
        "ca": deployment.ca,
        "port": gateway.address.port,
        "token": gateway.token,
    }
    await deployment.run(
        "ansible-playbook",
        *[f"--extra-vars={name}={value}" for name, value in variables.items()],
        "playbook.yml",
        ANSIBLE_PIPELINING="1",
        ANSIBLE_REMOTE_TMP=str(deployment.folder),
        LC_ALL="C.UTF-8",
        REQUESTS_CA_BUNDLE=str(deployment.ca),
    )
    assert (await call("GET", "kv/app/?recurse")).values == {"app/a": b"two"}
    assert (await call("GET", "session/list")).json == []
