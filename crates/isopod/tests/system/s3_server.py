"""OpenStack Swift with its S3 API, in one process: s3_server.py DIRECTORY

Serves HTTP on 127.0.0.1:9000, and HTTPS on port 9443 with DIRECTORY/tls.crt and tls.key. The keys are test:user and
the-secret-key, and the bucket "backups" exists. Creates DIRECTORY/ready when all that is so.
"""
import array
import os
import sys

import eventlet
import eventlet.wsgi
from swift.common import utils

utils.eventlet_monkey_patch()
utils.HASH_PATH_PREFIX = utils.HASH_PATH_SUFFIX = b"test"

from swift.account.server import AccountController
from swift.common import ring, swob, wsgi
from swift.container.server import ContainerController
from swift.obj.server import ObjectController

directory = sys.argv[1]
os.makedirs(f"{directory}/devices/disk")
common = {"swift_dir": directory, "devices": f"{directory}/devices", "mount_check": "false", "fallocate_reserve": "0"}


def serve(socket, application):
    return eventlet.spawn(eventlet.wsgi.server, socket, application, log_output=False, protocol=wsgi.SwiftHttpProtocol,
                          capitalize_response_headers=False)


for kind, controller in [("account", AccountController), ("container", ContainerController), ("object", ObjectController)]:
    socket = eventlet.listen(("127.0.0.1", 0))
    device = {"id": 0, "region": 1, "zone": 1, "ip": "127.0.0.1", "port": socket.getsockname()[1], "device": "disk"}
    ring.RingData([array.array("H", [0, 0])], [device], 31).save(f"{directory}/{kind}.ring.gz")
    serve(socket, controller(common))


class Cache(dict):
    """Stands in for memcached, without which tempauth does not start. It keeps nothing."""

    def get(self, key, **_):
        return None

    def set(self, *_, **__):
        pass

    delete = set

    def __bool__(self):
        return True


with open(f"{directory}/proxy.conf", "w") as file:
    file.write(f"""[DEFAULT]
swift_dir = {directory}
[pipeline:main]
pipeline = s3api tempauth proxy-server
[filter:s3api]
use = egg:swift#s3api
auth_pipeline_check = false
storage_domain = localhost
# Short pages, so that clients have to continue their listings.
max_bucket_listing = 2
[filter:tempauth]
use = egg:swift#tempauth
user_test_user = the-secret-key .admin
[app:proxy-server]
use = egg:swift#proxy
account_autocreate = true
""")
pipeline = wsgi.loadapp(f"{directory}/proxy.conf")


def application(environment, respond):
    environment["swift.cache"] = Cache()
    return pipeline(environment, respond)


bucket = swob.Request.blank("/v1/AUTH_test/backups", method="PUT", environ={"swift.authorize_override": True})
assert bucket.get_response(application).is_success
tls = eventlet.wrap_ssl(eventlet.listen(("127.0.0.1", 9443)), f"{directory}/tls.key", f"{directory}/tls.crt", True)
serve(tls, application)
plain = serve(eventlet.listen(("127.0.0.1", 9000)), application)
open(f"{directory}/ready", "w").close()
plain.wait()
