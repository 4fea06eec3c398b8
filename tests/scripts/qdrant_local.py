"""Qdrant's local mode behind Qdrant's gRPC interface, for tests on machines without its server.

Messages, filters and search are those of Qdrant's own Python package, which searches exactly and ignores indexes.
Usage: PORT KEY, in a folder with server.crt and server.key
"""

import sys
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
from qdrant_client import QdrantClient
from qdrant_client import grpc as api
from qdrant_client.conversions.conversion import GrpcToRest, RestToGrpc

PORT, KEY = sys.argv[1:]
store = QdrantClient(":memory:")


def names() -> list[str]:
    return [collection.name for collection in store.get_collections().collections]


def changed() -> Any:
    return api.PointsOperationResponse(result=api.UpdateResult(status=api.UpdateStatus.Completed))


def create(request: Any) -> Any:
    store.create_collection(request.collection_name, GrpcToRest.convert_vectors_config(request.vectors_config))
    return api.CollectionOperationResponse(result=True)


def upsert(request: Any) -> Any:
    store.upsert(request.collection_name, [GrpcToRest.convert_point_struct(point) for point in request.points])
    return changed()


def delete(request: Any) -> Any:
    store.delete(request.collection_name, GrpcToRest.convert_points_selector(request.points))
    return changed()


def query(request: Any) -> Any:
    found = store.query_batch_points(request.collection_name, [GrpcToRest.convert_query_points(request)])[0]
    return api.QueryResponse(result=[RestToGrpc.convert_scored_point(point) for point in found.points])


def count(request: Any) -> Any:
    found = store.count(request.collection_name, GrpcToRest.convert_filter(request.filter))
    return api.CountResponse(result=api.CountResult(count=found.count))


def scroll(request: Any) -> Any:
    offset = GrpcToRest.convert_point_id(request.offset) if request.HasField("offset") else None
    points, following = store.scroll(
        request.collection_name, GrpcToRest.convert_filter(request.filter), limit=request.limit, offset=offset
    )
    return api.ScrollResponse(
        result=[RestToGrpc.convert_record(point) for point in points],
        next_page_offset=None if following is None else RestToGrpc.convert_extended_point_id(following),
    )


def list_collections(_: Any) -> Any:
    return api.ListCollectionsResponse(collections=[api.CollectionDescription(name=name) for name in names()])


def exists(request: Any) -> Any:
    return api.CollectionExistsResponse(result=api.CollectionExists(exists=request.collection_name in names()))


def method(message: Any, answer: Callable[[Any], Any]) -> Any:
    def call(request: Any, context: Any) -> Any:
        if dict(context.invocation_metadata()).get("api-key") != KEY:
            context.abort(grpc.StatusCode.UNAUTHENTICATED, "Invalid API key")
        if answer not in (create, exists, list_collections) and request.collection_name not in names():
            context.abort(grpc.StatusCode.NOT_FOUND, "Collection doesn't exist")
        return answer(request).SerializeToString()

    return grpc.unary_unary_rpc_method_handler(call, message.FromString)


SERVICES = {
    "qdrant.Collections": {
        "Create": method(api.CreateCollection, create),
        "List": method(api.ListCollectionsRequest, list_collections),
        "CollectionExists": method(api.CollectionExistsRequest, exists),
    },
    "qdrant.Points": {
        "CreateFieldIndex": method(api.CreateFieldIndexCollection, lambda _: changed()),
        "Upsert": method(api.UpsertPoints, upsert),
        "Delete": method(api.DeletePoints, delete),
        "Query": method(api.QueryPoints, query),
        "Count": method(api.CountPoints, count),
        "Scroll": method(api.ScrollPoints, scroll),
    },
}

warnings.simplefilter("ignore")
server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler(*one) for one in SERVICES.items()])
certificate = (Path("server.key").read_bytes(), Path("server.crt").read_bytes())
server.add_secure_port(f"127.0.0.1:{PORT}", grpc.ssl_server_credentials([certificate]))
server.start()
server.wait_for_termination()
