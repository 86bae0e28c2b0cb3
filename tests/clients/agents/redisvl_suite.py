"""redisvl's router, text queries, geo filters and bulk updates, read through each node in turn.

`PORTS=6379 redisvl_suite.py` tests the suite itself on an empty Redis 8. The expected scores are those of 8.8.
"""

import math
import statistics
import unittest

from common import embed, urls
from redisvl.extensions.router import Route, SemanticRouter
from redisvl.extensions.router.schema import DistanceAggregationMethod
from redisvl.index import SearchIndex
from redisvl.query import CountQuery, FilterQuery, TextQuery
from redisvl.query.filter import Geo, GeoRadius, Num, Tag
from redisvl.utils.vectorize import CustomVectorizer

REFERENCES = {
    "billing": ["refund my last order", "refund my last order today please"],
    "shipping": ["track my last order", "cancel my last order today"],
    "weather": ["will it rain tomorrow"],
}
FIELDS = [
    {"name": "town", "type": "tag"},
    {"name": "title", "type": "text", "attrs": {"weight": 3}},
    {"name": "menu", "type": "text"},
    {"name": "place", "type": "geo"},
    {"name": "seats", "type": "numeric"},
]
CAFES = [
    ("berlin", "corner cafe", "soup salad bread cheese cake tea", "13.405,52.52", 10),
    ("potsdam", "soup kitchen", "soup bread", "13.0645,52.3906", 20),
    ("leipzig", "market stall", "roasted peanuts", "12.3731,51.3397", 30),
    ("lisbon", "harbour bar", "fish soup bean soup", "-9.1393,38.7223", 40),
]


def distance(text, other):
    a, b = embed(text), embed(other)
    return 1 - sum(x * y for x, y in zip(a, b)) / math.hypot(*a) / math.hypot(*b)


class Router(unittest.TestCase):
    options = ""

    def setUp(self):
        # All but the first find the index, and compare its schema with theirs.
        self.routers = [self.connect(url) for url in urls(options=self.options)]
        self.addCleanup(self.routers[0].delete)

    def connect(self, url):
        routes = [
            Route(name=name, references=texts, distance_threshold=0.7) for name, texts in REFERENCES.items()
        ]
        return SemanticRouter("topics", routes, vectorizer=CustomVectorizer(embed), redis_url=url)

    def test_the_nearest_route_or_none(self):
        for router in self.routers:
            self.assertEqual(router("refund my order").name, "billing")
            self.assertEqual(router("rain tomorrow").name, "weather")
            self.assertIsNone(router("tell a joke").name)

    def test_distances_are_reduced_by_route(self):
        question = "refund my last order today"
        for method, reduce in {"avg": statistics.mean, "min": min, "sum": sum}.items():
            for router in self.routers:
                found = router.route_many(
                    question, max_k=3, aggregation_method=DistanceAggregationMethod(method)
                )
                self.assertEqual([match.name for match in found], ["billing", "shipping"])
                for match in found:
                    expected = reduce(distance(question, text) for text in REFERENCES[match.name])
                    self.assertAlmostEqual(match.distance, expected, places=4)

    def test_each_route_has_its_own_threshold(self):
        router = self.routers[-1]
        router.update_route_thresholds({"billing": 0.01})
        self.assertEqual(router("refund my last order today").name, "shipping")

    def test_references_change(self):
        writer, reader = self.routers[0], self.routers[-1]
        writer.add_route_references("weather", ["heavy snow expected"])
        self.assertEqual(reader("heavy snow").name, "weather")
        self.assertEqual(len(reader.get_route_references("weather")), 2)
        writer.remove_route("weather")
        self.assertIsNone(reader("heavy snow").name)


class RouterWithResp2(Router):
    options = "&protocol=2"


class Hashes(unittest.TestCase):
    storage, options = "hash", ""

    def setUp(self):
        schema = {
            "index": {"name": "cafes", "prefix": "cafe", "storage_type": self.storage},
            "fields": FIELDS,
        }
        addresses = urls(options=self.options)
        self.writer = SearchIndex.from_dict(schema, redis_url=addresses[0])
        self.writer.create()
        self.addCleanup(self.writer.delete)
        self.writer.load([dict(zip(self.writer.schema.field_names, cafe)) for cafe in CAFES], id_field="town")
        self.readers = [SearchIndex.from_existing("cafes", redis_url=url) for url in addresses]

    def assert_scores(self, expected, text, fields="menu", **options):
        for reader in self.readers:
            found = reader.query(TextQuery(text, fields, return_fields=["town"], **options))
            self.assertEqual([cafe["town"] for cafe in found], list(expected))
            for cafe in found:
                self.assertAlmostEqual(cafe["score"], expected[cafe["town"]], places=4)

    def assert_towns(self, expected, condition):
        for reader in self.readers:
            found = reader.query(FilterQuery(condition, return_fields=["town"], sort_by="seats"))
            self.assertEqual([cafe["town"] for cafe in found], expected)

    def test_the_schema_is_read_back(self):
        for reader in self.readers:
            self.assertEqual(reader.schema.to_dict(), self.writer.schema.to_dict())

    def test_the_best_text_comes_first(self):
        self.assert_scores({"potsdam": 0.62056, "lisbon": 0.48327, "berlin": 0.32201}, "soup")
        self.assert_scores({"berlin": 1.40896}, "soup and cake", num_results=1)

    def test_text_with_a_filter(self):
        self.assert_scores({"lisbon": 0.48327}, "soup", filter_expression=Num("seats") > 20)
        self.assert_scores({"berlin": 1.40896}, "soup", filter_expression=Tag("town") == "berlin")

    def test_words_match_by_stem(self):
        self.assert_scores({"leipzig": 2.57422}, "roasting a peanut")

    def test_the_schema_weighs_fields(self):
        self.assert_scores({"lisbon": 1.87086, "berlin": 1.08696}, "harbour cake", {"title": 1, "menu": 1})

    def test_a_query_weighs_words(self):
        self.assert_scores({"berlin": 2.17391, "lisbon": 1.1786}, "fish cake", text_weights={"cake": 2})

    def test_geo_filters(self):
        def around_berlin(radius, unit):
            return GeoRadius(13.4, 52.5, radius, unit)

        self.assert_towns([], Geo("place") == around_berlin(100, "m"))
        self.assert_towns(["berlin", "potsdam"], Geo("place") == around_berlin(100, "km"))
        self.assert_towns(["lisbon"], Geo("place") != around_berlin(100, "mi"))
        self.assert_towns(["leipzig"], (Geo("place") == around_berlin(100, "mi")) & (Num("seats") > 20))

    def test_a_bulk_update_reads_a_cursor_to_its_end(self):
        self.writer.load([{"town": "oslo", "seats": seats} for seats in range(100, 200)])
        result = self.readers[-1].update_by_filter(Num("seats") >= 140, {"town": "bergen"}, batch_size=7)
        self.assertEqual((result.matched, result.processed), (60, 60))
        for reader in self.readers:
            counts = [reader.query(CountQuery(Tag("town") == town)) for town in ["oslo", "bergen"]]
            self.assertEqual(counts, [40, 60])


class JsonWithResp2(Hashes):
    storage, options = "json", "&protocol=2"


if __name__ == "__main__":
    unittest.main(warnings="ignore")
