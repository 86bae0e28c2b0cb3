<?php
// A site with PHP's own sessions; the recipe is in its php.ini.

// The session handlers report their failures as warnings.
set_error_handler(fn ($level, $message) => throw new ErrorException($message));

session_start();
switch (parse_url($_SERVER['REQUEST_URI'], PHP_URL_PATH)) {
    case '/visit':
        $visits = ($_SESSION['visits'] ?? 0) + 1;
        if (isset($_GET['gate'])) {
            fread(fsockopen('127.0.0.1', $_GET['gate']), 1);
        }
        $_SESSION['visits'] = $visits;
        $answer = ($_SESSION['user'] ?? 'nobody') . " $visits";
        break;
    case '/user':
        $answer = $_SESSION['user'] ?? 'nobody';
        break;
    case '/login':
        session_regenerate_id(true);
        $_SESSION['user'] = $_GET['user'];
        $answer = 'in';
        break;
    case '/logout':
        session_destroy();
        $answer = 'out';
        break;
}
session_write_close();
echo $answer;
