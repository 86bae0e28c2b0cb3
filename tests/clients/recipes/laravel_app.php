<?php
// A Laravel site with the recipe in its .env and among its connections to Redis.
require 'Illuminate/autoload.php';

use Illuminate\Config\Repository;
use Illuminate\Contracts\Debug\ExceptionHandler;
use Illuminate\Foundation\Application;
use Illuminate\Foundation\Bootstrap;
use Illuminate\Foundation\Exceptions\Handler;
use Illuminate\Foundation\Http\Kernel;
use Illuminate\Http\Request;
use Illuminate\Session\Middleware\StartSession;

$app = new Application(getcwd());
$app->loadEnvironmentFrom('recipe.dotenv');
(new Bootstrap\LoadEnvironmentVariables())->bootstrap($app);
$app->instance('config', new Repository([
    'database' => ['redis' => ['client' => 'phpredis'] + eval('return [' . file_get_contents('recipe.php') . '];')],
    'cache' => ['default' => 'redis', 'stores' => ['redis' => ['driver' => 'redis', 'lock_connection' => env('SESSION_CONNECTION')]]],
    'logging' => ['default' => 'errorlog', 'channels' => ['errorlog' => ['driver' => 'errorlog']]],
    'session' => [
        'driver' => env('SESSION_DRIVER'), 'connection' => env('SESSION_CONNECTION'), 'lifetime' => 120, 'expire_on_close' => false,
        'lottery' => [2, 100], 'cookie' => 'session', 'path' => '/', 'domain' => null,
    ],
]));
$app->singleton(ExceptionHandler::class, Handler::class);
$app->register(Illuminate\Cache\CacheServiceProvider::class);
$app->register(Illuminate\Redis\RedisServiceProvider::class);
$app->register(Illuminate\Session\SessionServiceProvider::class);

$app['router']->middleware(StartSession::class)->group(function ($router) {
    $visit = function (Request $request) {
        $visits = session('visits', 0) + 1;
        if ($request->has('gate')) {
            fread(fsockopen('127.0.0.1', $request->query('gate')), 1);
        }
        session(['visits' => $visits]);
        return session('user', 'nobody') . " $visits";
    };
    $router->get('/visit', $visit);
    $router->get('/locked-visit', $visit)->block(5, 30);
    $router->get('/user', fn () => session('user', 'nobody'));
    $router->get('/login', function (Request $request) {
        $request->session()->migrate(true);
        session(['user' => $request->query('user')]);
        return 'in';
    });
    $router->get('/logout', function (Request $request) {
        $request->session()->invalidate();
        return 'out';
    });
});

$kernel = new class ($app, $app['router']) extends Kernel {
    protected $bootstrappers = [Bootstrap\BootProviders::class];
};
$request = Request::capture();
// Error pages in HTML would need views.
$request->headers->set('Accept', 'application/json');
$kernel->handle($request)->send();
