import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import jakarta.servlet.http.HttpSession;
import java.io.IOException;
import java.net.Socket;
import java.util.Objects;

/** The pages that stage.py lists, for Spring and Tomcat. "/shorten" lets the session expire after a second. */
final class Pages extends HttpServlet {
    static final String[] PATHS = {"/visit", "/user", "/login", "/logout", "/shorten"};
    private static final long serialVersionUID = 1;

    private final String userAttribute;

    Pages(String userAttribute) {
        this.userAttribute = userAttribute;
    }

    @Override
    protected void doGet(HttpServletRequest request, HttpServletResponse response) throws IOException {
        HttpSession session = request.getSession();
        String answer = Objects.toString(session.getAttribute(userAttribute), "nobody");
        switch (request.getServletPath()) {
            case "/visit" -> answer += " " + visit(session, request.getParameter("gate"));
            case "/login" -> {
                request.changeSessionId();
                session.setAttribute(userAttribute, request.getParameter("user"));
            }
            case "/logout" -> session.invalidate();
            case "/shorten" -> session.setMaxInactiveInterval(1);
            default -> { }
        }
        response.getWriter().print(answer);
    }

    private static int visit(HttpSession session, String gatePort) throws IOException {
        int visits = Objects.requireNonNullElse((Integer) session.getAttribute("visits"), 0) + 1;
        if (gatePort != null) {
            try (Socket gate = new Socket("127.0.0.1", Integer.parseInt(gatePort))) {
                gate.getInputStream().read();
            }
        }
        session.setAttribute("visits", visits);
        return visits;
    }
}
