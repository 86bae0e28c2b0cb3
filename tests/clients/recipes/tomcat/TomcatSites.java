import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.catalina.Context;
import org.apache.catalina.startup.Tomcat;

/** A Tomcat for each port among the arguments, with the recipe in PORT/recipe.xml and PORT/recipe.yaml. */
public final class TomcatSites {
    private TomcatSites() { }

    public static void main(String[] ports) throws Exception {
        for (String port : ports) {
            start(port);
        }
        Thread.currentThread().join();
    }

    private static void start(String port) throws Exception {
        Path base = Path.of(port).toAbsolutePath();
        Files.copy(base.resolve("recipe.yaml"), base.resolve("redisson.yaml"));
        String manager = Files.readString(base.resolve("recipe.xml"));
        Path settings = Files.writeString(base.resolve("context.xml"),
            "<Context><JarScanner scanClassPath='false' />" + manager + "</Context>");

        Tomcat tomcat = new Tomcat();
        tomcat.setBaseDir(base.toString());
        tomcat.setPort(Integer.parseInt(port));
        tomcat.getConnector().setProperty("address", "127.0.0.1");
        // The tests take an open port to mean that the site is ready.
        tomcat.getConnector().setProperty("bindOnInit", "false");
        tomcat.setAddDefaultWebXmlToWebapp(false);
        Context context = tomcat.addWebapp("", base.toString());
        context.setConfigFile(settings.toUri().toURL());
        Tomcat.addServlet(context, "pages", new Pages("user"));
        for (String path : Pages.PATHS) {
            context.addServletMapping(path, "pages");
        }
        tomcat.start();
    }
}
