"""mem0 with its stores for Redis and for Valkey. It writes through one node and reads through each.

`PORTS=6379 mem0_suite.py` tests the suite itself on an empty Redis 8 that has `search-default-dialect 2`.
The two tests that list the Valkey store fail there: with a filter, Redis finds nothing near a vector of zeros.
"""

import os
import tempfile
import unittest

from common import DIMENSIONS, embed, urls
from langchain_core.embeddings import Embeddings
from langchain_core.language_models import FakeListChatModel

ANN, BOB = "ann@example.org", "bob"
ALLERGY = "has a severe peanut allergy"
LUNCH = "once took a peanut sandwich on the long train ride from Oslo to Bergen"
HOBBY = "plays the cello on Sundays"
FACTS = [LUNCH, HOBBY, ALLERGY]


def setUpModule():
    home = unittest.enterModuleContext(tempfile.TemporaryDirectory())
    os.environ.update(MEM0_TELEMETRY="False", MEM0_DIR=home)


class Words(Embeddings):
    def embed_query(self, text):
        return embed(text)

    def embed_documents(self, texts):
        return [embed(text) for text in texts]


def texts(reply):
    return [found["memory"] for found in reply["results"]]


class EitherStore:
    options = ""

    def connect(self, url):
        # mem0 reads its environment when it is imported.
        from mem0 import Memory

        store = {
            f"{self.provider}_url": url,
            "collection_name": f"{type(self).__name__}_{self._testMethodName}",
            "embedding_model_dims": DIMENSIONS,
        }
        llm = FakeListChatModel(responses=['{"memory": [{"id": "0", "text": "lives in Lisbon"}]}'])
        return Memory.from_config(
            {
                "vector_store": {"provider": self.provider, "config": store},
                "embedder": {"provider": "langchain", "config": {"model": Words()}},
                "llm": {"provider": "langchain", "config": {"model": llm}},
                "history_db_path": ":memory:",
            }
        )

    def setUp(self):
        # mem0 only logs some errors, and then returns no results.
        self.enterContext(self.assertNoLogs("mem0", "ERROR"))
        self.readers = [self.connect(url) for url in urls(self.provider, self.options)]
        self.writer = self.readers[0]
        self.addCleanup(self.writer.vector_store.delete_col)
        self.ids = {fact: self.add(fact, ANN) for fact in FACTS}
        self.add("peanut allergy", BOB)

    def add(self, fact, user):
        reply = self.writer.add(fact, user_id=user, metadata={"source": "chat"}, infer=False)
        return reply["results"][0]["id"]

    def assert_lists(self, user, facts):
        for reader in self.readers:
            self.assertCountEqual(texts(reader.get_all(filters={"user_id": user})), facts)

    def assert_finds(self, query, facts):
        for reader in self.readers:
            self.assertEqual(texts(reader.search(query, filters={"user_id": ANN}, threshold=0.4)), facts)

    def test_search_finds_only_the_users_memories(self):
        self.assert_finds("peanut allergy", [ALLERGY])
        self.assert_finds("favourite colour", [])
        [found] = self.writer.search("cello", filters={"user_id": ANN}, top_k=1)["results"]
        self.assertEqual((found["id"], found["metadata"]), (self.ids[HOBBY], {"source": "chat"}))

    def test_an_inferred_fact_is_added_once(self):
        for reader in self.readers * 2:
            reader.add("I have moved to Lisbon.", user_id=ANN)
        self.assert_lists(ANN, [*FACTS, "lives in Lisbon"])

    def test_update(self):
        self.writer.update(self.ids[HOBBY], "sings tenor")
        self.assertEqual(self.readers[-1].get(self.ids[HOBBY])["memory"], "sings tenor")
        self.assert_finds("tenor", ["sings tenor"])
        self.assert_finds(HOBBY, [])

    def test_delete(self):
        self.writer.delete(self.ids[ALLERGY])
        self.assert_finds("peanut allergy", [])
        self.assert_lists(ANN, [LUNCH, HOBBY])
        self.writer.delete_all(user_id=ANN)
        self.assert_lists(ANN, [])
        self.assert_lists(BOB, ["peanut allergy"])


class ValkeyStore(EitherStore, unittest.TestCase):
    """It names no dialect, lists by searching near a vector of zeros, and has no keyword search."""

    provider = "valkey"


class RedisStore(EitherStore, unittest.TestCase):
    provider = "redis"

    def test_keywords_match_by_stem_and_the_best_comes_first(self):
        for reader in self.readers:
            found = reader.vector_store.keyword_search("allergies to peanuts", filters={"user_id": ANN})
            self.assertEqual([memory.payload["data"] for memory in found], [ALLERGY, LUNCH])

    def test_keywords_raise_the_score(self):
        reply = self.writer.search("has a peanut", filters={"user_id": ANN}, top_k=1, explain=True)
        self.assertEqual(texts(reply), [ALLERGY])
        self.assertGreater(reply["results"][0]["score_details"]["bm25_score"], 0)


class RedisStoreWithResp2(RedisStore):
    options = "&protocol=2"


if __name__ == "__main__":
    unittest.main(warnings="ignore")
