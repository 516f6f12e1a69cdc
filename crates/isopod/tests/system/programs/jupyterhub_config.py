"""JupyterHub's settings. The test acts for the user Alice, with the token of a service."""

from kubespawner import KubeSpawner


class Spawner(KubeSpawner):
    """Uses the hub's own namespace. Otherwise a copy of the hub would ask for the original's pods."""

    def load_state(self, state):
        super().load_state({key: state[key] for key in state if key != "namespace"})


c = get_config()  # noqa: F821

c.JupyterHub.bind_url = "http://proxy:8000"
c.JupyterHub.hub_bind_url = "http://0.0.0.0:8081"
c.JupyterHub.hub_connect_url = "http://hub:8081"
c.JupyterHub.cleanup_servers = False
c.ConfigurableHTTPProxy.should_start = False
c.ConfigurableHTTPProxy.api_url = "http://proxy:8001"

c.JupyterHub.authenticator_class = "null"
c.Authenticator.allowed_users = {"alice"}
c.JupyterHub.services = [{"name": "owner", "api_token": "the-owners-token"}]
scopes = ["read:users", "admin:servers", "access:servers"]
c.JupyterHub.load_roles = [{"name": "owner", "services": ["owner"], "scopes": scopes}]

c.JupyterHub.spawner_class = Spawner
c.KubeSpawner.image = "registry.test/jupyterhub:stable"
c.KubeSpawner.cmd = ["jupyterhub-singleuser"]
c.KubeSpawner.http_timeout = 120
c.KubeSpawner.notebook_dir = "/home/user"
c.KubeSpawner.storage_pvc_ensure = True
c.KubeSpawner.storage_capacity = "1Gi"
c.KubeSpawner.volumes = [{"name": "home", "persistentVolumeClaim": {"claimName": "{pvc_name}"}}]
c.KubeSpawner.volume_mounts = [{"name": "home", "mountPath": "/home/user"}]
