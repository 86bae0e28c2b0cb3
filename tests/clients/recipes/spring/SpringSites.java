import static org.springframework.session.FindByIndexNameSessionRepository.PRINCIPAL_NAME_INDEX_NAME;

import java.util.Map;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.web.servlet.ServletRegistrationBean;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.context.event.EventListener;
import org.springframework.session.FindByIndexNameSessionRepository;
import org.springframework.session.events.AbstractSessionEvent;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** A Spring Boot site for each port among the arguments, with the recipe in PORT/recipe.properties. */
@EnableAutoConfiguration
@EnableCaching
@Import(RedisFailover.class)
@RestController
public class SpringSites {
    private final Map<String, String> eventsByUser = new ConcurrentHashMap<>();
    private final ObjectProvider<FindByIndexNameSessionRepository<?>> index;

    SpringSites(ObjectProvider<FindByIndexNameSessionRepository<?>> index) {
        this.index = index;
    }

    public static void main(String[] ports) {
        for (String port : ports) {
            SpringApplication.run(SpringSites.class, "--server.address=127.0.0.1", "--server.port=" + port,
                "--spring.config.location=file:" + port + "/recipe.properties");
        }
    }

    @Bean
    static ServletRegistrationBean<Pages> pages() {
        return new ServletRegistrationBean<>(new Pages(PRINCIPAL_NAME_INDEX_NAME), Pages.PATHS);
    }

    @EventListener
    public void note(AbstractSessionEvent event) {
        String user = event.getSession().getAttributeOrDefault(PRINCIPAL_NAME_INDEX_NAME, "nobody");
        eventsByUser.merge(user, event.getClass().getSimpleName(), (earlier, name) -> earlier + " " + name);
    }

    @GetMapping("/events")
    public String events(String user) {
        return eventsByUser.getOrDefault(user, "");
    }

    @GetMapping("/count-sessions")
    public int countSessions(String user) {
        return index.getObject().findByPrincipalName(user).size();
    }

    /** Answers differently each time, unless the answer is cached. */
    @GetMapping("/cached")
    @Cacheable("answers")
    public String cached(String key) {
        return UUID.randomUUID().toString();
    }

    @GetMapping("/evict")
    @CacheEvict(cacheNames = "answers", beforeInvocation = true)
    public void evict(String key) { }

    @GetMapping("/clear")
    @CacheEvict(cacheNames = "answers", beforeInvocation = true, allEntries = true)
    public void clear() { }
}
