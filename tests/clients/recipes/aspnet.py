"""The recipes of docs/recipes.md for ASP.NET Core.

The output cache runs as printed, in two web servers. SignalR's backplane does not come with the SDK, so redis-py connects with
the recipe's settings, and uses the channels as Microsoft's RedisHubLifetimeManager does.
"""

import os
import re
import unittest
from contextlib import closing
from http.client import HTTPConnection

import redis
import stage
from recipe_stage import NODES, code, dead_node, directory, kill, run_tests
from stage import PATIENCE_S, eventually

PACKAGES = stage.ROOT / "packages/dotnet"
PROJECT = f"""<Project Sdk="Microsoft.NET.Sdk.Web">
  <Import Project="{PACKAGES}/Directory.Build.props" />
  <ItemGroup><ProjectReference Include="{PACKAGES}/Shoal.Cache/Shoal.Cache.csproj" /></ItemGroup>
</Project>"""


def build_site():
    home = directory("site")
    (home / "Site.csproj").write_text(PROJECT)
    (home / "Program.cs").write_text(code("Output cache", "csharp"))
    os.environ.update(
        DOTNET_CLI_HOME=str(directory("dotnet")),
        DOTNET_CLI_TELEMETRY_OPTOUT="1",
        DOTNET_CLI_WORKLOAD_UPDATE_NOTIFY_DISABLE="1",
        DOTNET_GENERATE_ASPNET_CERTIFICATE="false",
        DOTNET_SYSTEM_GLOBALIZATION_INVARIANT="1",
    )
    # .NET looks itself up in /proc, which must therefore show this namespace's processes.
    assert stage.start(["mount", "-t", "proc", "proc", "/proc"], home).wait(PATIENCE_S) == 0
    build = ["dotnet", "build", "--disable-build-servers", "-m:1", "-p:RunAnalyzers=false"]
    paths = ["--configfile", PACKAGES / "nuget.config", "--artifacts-path", directory("built")]
    assert stage.start([*build, *paths], home).wait(10 * PATIENCE_S) == 0, "the site builds"


class OutputCache(unittest.TestCase):
    def start_site(self, port):
        program = directory("built") / "bin/Site/debug/Site.dll"
        command = ["dotnet", program, f"--urls=http://127.0.0.1:{port}", "--Logging:LogLevel:Default=Warning"]
        process = stage.start(command, directory(f"site{port}"))
        self.addCleanup(kill, process)
        stage.await_port(process, ("127.0.0.1", port))
        return port

    def request(self, site, method, path):
        with closing(HTTPConnection("127.0.0.1", site, timeout=PATIENCE_S)) as connection:
            # The host is a part of the cache's key.
            connection.request(method, path, headers={"Host": "shop"})
            response = connection.getresponse()
            self.assertEqual(response.status, 200)
            return response.read()

    def pages(self, site):
        """Twenty pages, which differ each time that they are rendered."""
        return {self.request(site, "GET", f"/products/{number}") for number in range(20)}

    def test_two_servers_share_pages_and_evictions_through_the_death_of_each_node(self):
        first, second = self.start_site(8001), self.start_site(8002)
        cache = self.enterContext(redis.Redis("cache", db=2, password="secret", socket_timeout=PATIENCE_S))

        def tagged():
            return cache.execute_command("TAG.KEYS", "ANY", "products")

        def render():
            pages = self.pages(first)
            eventually(lambda: len(tagged()) == len(pages), "the pages are stored")
            self.assertIn(cache.ttl(tagged()[0]), range(1, 601))
            return pages

        def evict_and_render(old):
            self.request(first, "POST", "/products")
            new = render()
            self.assertFalse(old & new)
            eventually(lambda: self.pages(second) == new, "the other server has the new pages")
            return new

        pages = render()
        self.assertEqual(self.pages(second), pages)
        pages = evict_and_render(pages)
        for node in NODES:
            with dead_node(node):
                self.assertEqual(self.pages(second), pages)
                pages = evict_and_render(pages)


class Backplane:
    """One web server's connections, at the recipe's host or at a node that a load balancer might choose."""

    def __init__(self, name, node=""):
        address, *options = re.search(r'"(.*)"', code("SignalR", "csharp"))[1].split(",")
        settings = dict(option.split("=") for option in options)
        host, port = address.split(":")
        self.prefix = settings["channelPrefix"] + "Chat:"
        self.client = redis.Redis(
            f"{host}{node}",
            int(port),
            password=settings["password"],
            socket_connect_timeout=int(settings["connectTimeout"]) / 1000,
            socket_timeout=PATIENCE_S,
            protocol=2,
            decode_responses=True,
        )
        self.subscriber = self.client.pubsub()
        for channel in ("all", "internal:groups", f"internal:ack:{name}", f"internal:return:{name}"):
            self.subscribe(channel)

    def close(self):
        self.subscriber.close()
        self.client.close()

    def receive(self, channel, kind="message"):
        message = self.subscriber.get_message(timeout=PATIENCE_S)
        assert message and (message["type"], message["channel"]) == (kind, self.prefix + channel), message
        return message["data"]

    def subscribe(self, channel):
        self.subscriber.subscribe(self.prefix + channel)
        self.receive(channel, "subscribe")

    def unsubscribe(self, channel):
        self.subscriber.unsubscribe(self.prefix + channel)
        self.receive(channel, "unsubscribe")

    def publish(self, channel, message):
        return self.client.publish(self.prefix + channel, message)


class SignalR(unittest.TestCase):
    def setUp(self):
        self.servers = [self.enterContext(closing(Backplane(f"web{node}", node))) for node in NODES]

    def check_broadcasts(self, sender, receivers):
        messages = [str(number) for number in range(100)]
        for message in messages:
            sender.publish("all", message)
        for receiver in receivers:
            self.assertEqual([receiver.receive("all") for _ in messages], messages)

    def test_broadcasts_arrive_in_order_also_after_the_death_of_a_node(self):
        self.check_broadcasts(self.servers[0], self.servers)
        with dead_node(1), closing(Backplane("web1")) as reconnected:
            self.check_broadcasts(reconnected, [reconnected, *self.servers[1:]])

    def test_a_browser_at_another_server_hears_its_group_once_it_is_added(self):
        caller, owner, _ = self.servers
        caller.publish("internal:groups", "add")
        for server in self.servers:
            self.assertEqual(server.receive("internal:groups"), "add")
        owner.subscribe("group:room")
        owner.publish("internal:ack:web1", "added")
        self.assertEqual(caller.receive("internal:ack:web1"), "added")
        caller.publish("group:room", "hello")
        self.assertEqual(owner.receive("group:room"), "hello")

    def test_publish_tells_whether_a_browser_at_another_server_can_return_a_result(self):
        caller, owner, _ = self.servers
        owner.subscribe("connection:7")
        self.assertEqual(caller.publish("connection:7", "question"), 1)
        self.assertEqual(owner.receive("connection:7"), "question")
        owner.publish("internal:return:web1", "answer")
        self.assertEqual(caller.receive("internal:return:web1"), "answer")
        owner.unsubscribe("connection:7")
        eventually(lambda: caller.publish("connection:7", "question") == 0, "the browser counts as gone")


if __name__ == "__main__":
    run_tests(build_site)
