"""The recipes of docs/sessions.md when the machine of their node goes silent: it does not even refuse connections."""

import signal
import subprocess

import stage
from stage import SITES
from visitors import AllSites, RequestFailed, Stopwatch, logged_in

# phpredis spends its whole timeout on the first address of a name.
STAY_WITH_FIRST_ADDRESS = {"PHP with phpredis", "Laravel"}


def silence_master(address):
    stage.node_of_the_sites().send_signal(signal.SIGSTOP)
    ports = ", ".join(map(str, [*stage.CLIENT_PORTS, 16379, 26379]))
    rule = f"ip daddr {address} tcp dport {{ {ports} }} drop"
    table = f"table ip silence {{\n chain input {{\n type filter hook input priority 0\n {rule}\n }}\n}}\n"
    subprocess.run(["nft", "--file", "-"], input=table, text=True, check=True)


class SilentMachine(AllSites):
    def test_nobody_is_logged_out(self):
        browsers = {site: logged_in(site, "ann") for site in SITES}
        stopwatch = Stopwatch()
        address = stage.address_of_master()
        silence_master(address)

        def before(site):
            if site.heading in STAY_WITH_FIRST_ADDRESS:
                self.assertRaises(RequestFailed, stopwatch.get, browsers[site], "/user")
            else:
                self.assertEqual(stopwatch.get(browsers[site], "/user"), "ann")

        self.on_all(before)
        stopwatch.report("silent machine")
        stage.write_hosts(without=address)
        self.on_all(lambda site: self.assertEqual(browsers[site].get("/visit"), "ann 2"))


if __name__ == "__main__":
    stage.run_tests(["SilentMachine"])
