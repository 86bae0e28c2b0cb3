import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Random;
import org.springframework.ai.chat.memory.MessageWindowChatMemory;
import org.springframework.ai.chat.memory.repository.redis.AdvancedRedisChatMemoryRepository.MessageWithConversation;
import org.springframework.ai.chat.memory.repository.redis.RedisChatMemoryRepository;
import org.springframework.ai.chat.messages.AssistantMessage;
import org.springframework.ai.chat.messages.Message;
import org.springframework.ai.chat.messages.MessageType;
import org.springframework.ai.chat.messages.UserMessage;
import org.springframework.ai.document.Document;
import org.springframework.ai.embedding.Embedding;
import org.springframework.ai.embedding.EmbeddingModel;
import org.springframework.ai.embedding.EmbeddingRequest;
import org.springframework.ai.embedding.EmbeddingResponse;
import org.springframework.ai.vectorstore.SearchRequest;
import org.springframework.ai.vectorstore.redis.RedisVectorStore;
import org.springframework.ai.vectorstore.redis.RedisVectorStore.MetadataField;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.RedisClient;

/**
 * Spring AI's chat memory and vector store. Each writes through one node and reads through all in turn.
 *
 * <p>With PORTS=6379 it tests itself on an empty Redis 8.
 */
public class SpringAi {
    public static void main(String[] arguments) {
        var clients = Arrays.stream(System.getenv("PORTS").split(" ")).map(SpringAi::connect).toList();
        chatMemory(clients.stream().map(SpringAi::repository).toList());
        vectorStore(clients.stream().map(SpringAi::store).toList());
        clients.forEach(RedisClient::close);
    }

    static void chatMemory(List<RedisChatMemoryRepository> readers) {
        var memory = MessageWindowChatMemory.builder().chatMemoryRepository(readers.get(0)).maxMessages(4).build();
        for (int n = 1; n <= 3; n++) {
            memory.add("Ann-1", List.of(new UserMessage("question " + n), new AssistantMessage("answer " + n)));
        }
        memory.add("bob", new UserMessage("I booked two flights"));
        var tomorrow = Instant.now().plus(Duration.ofDays(1));
        for (var reader : readers) {
            check(List.of("question 2", "answer 2", "question 3", "answer 3"),
                reader.findByConversationId("Ann-1").stream().map(Message::getText).toList());
            check(List.of("Ann-1", "bob"), reader.findConversationIds().stream().sorted().toList());
            check(List.of("I booked two flights"), texts(reader.findByContent("booking", 10)));
            check(List.of("answer 2", "answer 3"), texts(reader.findByType(MessageType.ASSISTANT, 10)));
            check(List.of("question 2"), texts(reader.findByTimeRange("Ann-1", Instant.EPOCH, tomorrow, 1)));
        }
        memory.clear("Ann-1");
        for (var reader : readers) {
            check(List.of(), reader.findByConversationId("Ann-1"));
            check(List.of("bob"), reader.findConversationIds());
        }
    }

    static void vectorStore(List<RedisVectorStore> readers) {
        var writer = readers.get(0);
        // The best match of the text search is the last, both by key and by time of writing.
        writer.add(List.of(
            new Document("coat", "long winter coat lined with wool", Map.of("shop", "north", "price", 90)),
            new Document("hat", "green straw hat", Map.of("shop", "south", "price", 20)),
            new Document("scarf", "wool scarf with red stripes", Map.of("shop", "south", "price", 30)),
            new Document("socks", "red wool socks", Map.of("shop", "north", "price", 10))));
        var nearest = SearchRequest.builder().query("red wool").topK(2).build();
        var filtered = SearchRequest.from(nearest).filterExpression("shop == 'north' && price > 10").build();
        for (var reader : readers) {
            check(List.of("scarf", "socks"), ids(reader.similaritySearch(nearest)).stream().sorted().toList());
            check(List.of("coat"), ids(reader.similaritySearch(filtered)));
            check(List.of("hat"), ids(reader.searchByRange("straw hat", 0.8)));
            check(List.of("socks", "scarf", "coat"), ids(reader.searchByText("red wool", "content")));
            check(List.of("socks"), ids(reader.searchByText("wool", "content", 1)));
            check(List.of("scarf"), ids(reader.searchByText("red wool", "content", 10, "shop == 'south'")));
            check(List.of("scarf"), ids(reader.searchByText("striped", "content")));
            check(4L, reader.count());
        }
        writer.delete(List.of("socks"));
        writer.delete("shop == 'south'");
        for (var reader : readers) {
            check(List.of("coat"), ids(reader.similaritySearch(nearest)));
        }
    }

    static RedisClient connect(String port) {
        var config = DefaultJedisClientConfig.builder().timeoutMillis(60_000).build();
        return RedisClient.builder().hostAndPort("127.0.0.1", Integer.parseInt(port)).clientConfig(config).build();
    }

    static RedisChatMemoryRepository repository(RedisClient client) {
        return RedisChatMemoryRepository.builder().jedisClient(client).timeToLive(Duration.ofHours(1)).build();
    }

    static RedisVectorStore store(RedisClient client) {
        var store = RedisVectorStore.builder(client, new Words())
            .metadataFields(MetadataField.tag("shop"), MetadataField.numeric("price"))
            .initializeSchema(true)
            .build();
        store.afterPropertiesSet();
        return store;
    }

    static List<String> texts(List<MessageWithConversation> messages) {
        return messages.stream().map(found -> found.message().getText()).toList();
    }

    static List<String> ids(List<Document> documents) {
        return documents.stream().map(Document::getId).toList();
    }

    static void check(Object expected, Object actual) {
        if (!expected.equals(actual)) {
            throw new AssertionError("expected " + expected + ", got " + actual);
        }
    }

    /** Texts are near each other if they share words. */
    static class Words implements EmbeddingModel {
        @Override
        public float[] embed(String text) {
            var vector = new float[256];
            for (var word : text.split(" ")) {
                var random = new Random(word.hashCode());
                for (int i = 0; i < vector.length; i++) {
                    vector[i] += (float) random.nextGaussian();
                }
            }
            return vector;
        }

        @Override
        public float[] embed(Document document) {
            return embed(document.getText());
        }

        @Override
        public EmbeddingResponse call(EmbeddingRequest request) {
            var embeddings = new ArrayList<Embedding>();
            for (var text : request.getInstructions()) {
                embeddings.add(new Embedding(embed(text), embeddings.size()));
            }
            return new EmbeddingResponse(embeddings);
        }
    }
}
