"""The recipes of docs/sessions.md when their node is stopped with SIGTERM, as for an upgrade."""

import stage
from node_loss import NodeLoss


class NodeStops(NodeLoss):
    def test_nobody_is_logged_out(self):
        self.check_that_nobody_is_logged_out("stop", lambda node: node.terminate())


if __name__ == "__main__":
    stage.run_tests(["NodeStops"])
